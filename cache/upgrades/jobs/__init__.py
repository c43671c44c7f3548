"""Converts the durable work that release 0.1 has stored. Nothing else knows its formats."""
