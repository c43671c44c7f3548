"""Durable work in PostgreSQL. Needs psycopg 3, which is an extra."""
