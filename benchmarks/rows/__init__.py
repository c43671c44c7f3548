"""The rows of the table. Each module is a family, and lists its rows in `ROWS`."""

FAMILIES = ("local", "host", "features", "maps", "port", "web", "jobs", "hosts", "consistent")
"""The modules, in the order of the table."""
