"""The places where the tables of `data` live: memory, a host, a Raft group and PostgreSQL."""
