"""The tables, for SQLite and PostgreSQL alike. `rows.py` explains their columns.

Each name begins with `jobs_`, which PostgreSQL replaces by a prefix of the application. Instants are seconds
since the Unix epoch. Every table has a primary key, because Raft replicates changed rows.
"""

from __future__ import annotations

from typing import Final

FORMAT: Final = 3
"""The version of these tables and of the structs in their blobs. It is stored in `jobs_numbers`."""

READABLE: Final = (2, FORMAT)
"""The rows of format 2 are valid in format 3. The first worker raises the number."""

SCHEMA: Final = f"""
CREATE TABLE jobs_numbers (name TEXT NOT NULL PRIMARY KEY, value BIGINT NOT NULL);
INSERT INTO jobs_numbers VALUES ('format', {FORMAT}), ('history_bytes', 0);

CREATE TABLE jobs_status (
    state TEXT NOT NULL PRIMARY KEY, place TEXT NOT NULL, id TEXT NOT NULL, attempt BIGINT NOT NULL,
    origin TEXT NOT NULL, origin_attempt BIGINT NOT NULL, token_offset BIGINT NOT NULL
);
INSERT INTO jobs_status VALUES ('open', '', '', 0, '', 0, 0);

CREATE TABLE jobs_runs (
    seq INTEGER PRIMARY KEY, id TEXT NOT NULL UNIQUE, task TEXT NOT NULL, queue TEXT,
    submitted DOUBLE PRECISION NOT NULL,
    lane TEXT NOT NULL, due DOUBLE PRECISION, state TEXT NOT NULL,
    worker TEXT, token BIGINT NOT NULL DEFAULT 0, activity BIGINT NOT NULL DEFAULT 0,
    mail BIGINT NOT NULL DEFAULT 0, seen BIGINT NOT NULL DEFAULT 0,
    kept BIGINT NOT NULL DEFAULT 0, ended DOUBLE PRECISION,
    details BLOB NOT NULL, payload BLOB NOT NULL
);
CREATE INDEX jobs_runs_due ON jobs_runs (lane, due, seq) WHERE due IS NOT NULL;
CREATE INDEX jobs_runs_held ON jobs_runs (activity, worker, queue) WHERE worker IS NOT NULL;
CREATE INDEX jobs_runs_news ON jobs_runs (worker) WHERE mail > seen;
CREATE INDEX jobs_runs_kept ON jobs_runs (kept, ended) WHERE kept > 0;
CREATE INDEX jobs_runs_state ON jobs_runs (state, task, seq);

CREATE TABLE jobs_steps (
    run BIGINT NOT NULL, place TEXT NOT NULL, record BLOB NOT NULL, PRIMARY KEY (run, place)
);

CREATE TABLE jobs_mail (
    run BIGINT NOT NULL, number BIGINT NOT NULL, name TEXT NOT NULL,
    arrived DOUBLE PRECISION NOT NULL, value BLOB NOT NULL, PRIMARY KEY (run, number)
);
CREATE INDEX jobs_mail_name ON jobs_mail (run, name);

CREATE TABLE jobs_awaits (
    run BIGINT NOT NULL, name TEXT NOT NULL, target BIGINT NOT NULL, owns BIGINT NOT NULL,
    PRIMARY KEY (run, name)
);
CREATE INDEX jobs_awaits_target ON jobs_awaits (target);

CREATE TABLE jobs_receipts (
    id TEXT NOT NULL PRIMARY KEY, digest TEXT NOT NULL, expires DOUBLE PRECISION NOT NULL,
    value BLOB NOT NULL
);
CREATE INDEX jobs_receipts_expires ON jobs_receipts (expires);

CREATE TABLE jobs_entities (name TEXT NOT NULL PRIMARY KEY, token BIGINT NOT NULL, state BLOB NOT NULL);

CREATE TABLE jobs_turns (
    entity TEXT NOT NULL PRIMARY KEY, holder TEXT NOT NULL, token BIGINT NOT NULL,
    until DOUBLE PRECISION NOT NULL, line BLOB NOT NULL
);

CREATE TABLE jobs_schedules (
    name TEXT NOT NULL PRIMARY KEY, due DOUBLE PRECISION, run TEXT NOT NULL, record BLOB NOT NULL
);
CREATE INDEX jobs_schedules_due ON jobs_schedules (due) WHERE due IS NOT NULL;

CREATE TABLE jobs_singletons (
    name TEXT NOT NULL PRIMARY KEY, worker TEXT, token BIGINT NOT NULL,
    member TEXT NOT NULL, since DOUBLE PRECISION NOT NULL, error TEXT
);

CREATE TABLE jobs_rates (task TEXT NOT NULL PRIMARY KEY, due DOUBLE PRECISION NOT NULL);

CREATE TABLE jobs_workers (name TEXT NOT NULL PRIMARY KEY, offer BLOB NOT NULL);
"""  # No user's text is in it.
