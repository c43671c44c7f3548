"""The store of a host: SQLite files that all its processes open."""
