"""Replication: the one write path, catching up and healing."""
