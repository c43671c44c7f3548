"""The rows of the table. Each module is a family, and lists its rows in `ROWS`."""

FAMILIES = ("local", "host")
"""The modules, in the order of the table."""
