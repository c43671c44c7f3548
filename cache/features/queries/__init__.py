"""Queries by the indexed fields of values."""
