"""The database on Raft. The leader applies operations, and the voters keep the changed rows in SQLite."""
