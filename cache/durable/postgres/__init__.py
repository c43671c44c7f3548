"""Durable work in PostgreSQL, with the living members in a table or in etcd. Needs psycopg 3."""
