"""Operations that never forget, and their places: memory, a host, a Raft group and PostgreSQL."""
