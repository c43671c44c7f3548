"""The tables of durable work, and the statements that use them. Pure.

Each statement is atomic by itself. Those that change shards lock their rows in order, so they cannot
deadlock, and a claim waits for the write of the previous owner.
"""

from typing import Final

FORMAT: Final = 1

HAS_TABLES: Final = "SELECT to_regclass('cachegrid_records') IS NOT NULL"

CREATE_TABLES: Final = """
    SELECT pg_advisory_xact_lock(hashtext('cachegrid'));
    CREATE TABLE IF NOT EXISTS cachegrid_apps (
        app text PRIMARY KEY, format integer NOT NULL, secret text NOT NULL, keeper text NOT NULL);
    CREATE TABLE IF NOT EXISTS cachegrid_members (
        app text, member text, heartbeat bytea NOT NULL, expires timestamptz NOT NULL,
        PRIMARY KEY (app, member));
    CREATE TABLE IF NOT EXISTS cachegrid_shards (
        app text, shard integer, token bigint NOT NULL DEFAULT 0, member text NOT NULL DEFAULT '',
        write_number bigint NOT NULL DEFAULT 0,
        PRIMARY KEY (app, shard));
    CREATE TABLE IF NOT EXISTS cachegrid_records (
        app text, shard integer, key_hash bytea, key bytea NOT NULL, value bytea NOT NULL,
        PRIMARY KEY (app, shard, key_hash));
"""
"""The index has the hash of a key, because a key can be longer than an index entry."""

ADD_APP: Final = """
    WITH added AS (
        INSERT INTO cachegrid_apps VALUES (%(app)s, %(format)s, %(secret)s, %(keeper)s)
        ON CONFLICT DO NOTHING RETURNING app)
    INSERT INTO cachegrid_shards (app, shard)
    SELECT app, generate_series(0, %(shard_count)s::integer - 1) FROM added ON CONFLICT DO NOTHING
"""

READ_APP: Final = "SELECT format, secret, keeper FROM cachegrid_apps WHERE app = %(app)s"

READ_GRANTS: Final = "SELECT shard, token, member FROM cachegrid_shards WHERE app = %(app)s"

READ_BACKENDS: Final = """
    SELECT pg_backend_pid(), extract(epoch FROM pg_postmaster_start_time())::float8,
        array(SELECT pid FROM pg_stat_activity WHERE datname = current_database())
"""

CLAIM: Final = """
    WITH seen AS (
        SELECT shard, claim.token, claim.member
        FROM cachegrid_shards AS held
        JOIN unnest(%(shards)s::integer[], %(seen)s::bigint[], %(tokens)s::bigint[], %(members)s::text[])
            AS claim (shard, seen, token, member) USING (shard)
        WHERE app = %(app)s AND held.token = claim.seen
        ORDER BY shard FOR UPDATE OF held)
    UPDATE cachegrid_shards AS held SET token = seen.token, member = seen.member, write_number = 0
    FROM seen WHERE app = %(app)s AND held.shard = seen.shard
"""

WRITE: Final = """
    WITH valid AS (
        SELECT shard, token
        FROM cachegrid_shards AS held
        JOIN unnest(%(shards)s::integer[], %(tokens)s::bigint[]) AS used (shard, token) USING (shard, token)
        WHERE app = %(app)s AND write_number < %(number)s
        ORDER BY shard FOR UPDATE OF held),
    numbered AS (
        UPDATE cachegrid_shards AS held SET write_number = %(number)s
        FROM valid WHERE app = %(app)s AND held.shard = valid.shard),
    changes AS (
        SELECT shard, sha256(key) AS key_hash, key, value
        FROM unnest(%(places)s::integer[], %(keys)b::bytea[], %(values)b::bytea[]) AS one (shard, key, value)
        WHERE (SELECT count(*) FROM valid) = cardinality(%(shards)s::integer[])),
    stored AS (
        INSERT INTO cachegrid_records SELECT %(app)s, * FROM changes WHERE value IS NOT NULL
        ON CONFLICT (app, shard, key_hash) DO UPDATE SET value = excluded.value),
    deleted AS (
        DELETE FROM cachegrid_records WHERE ctid = ANY (ARRAY(
            SELECT (
                SELECT ctid FROM cachegrid_records AS old
                WHERE (old.app, old.shard, old.key_hash) = (%(app)s, changes.shard, changes.key_hash))
            FROM changes WHERE value IS NULL)))
    SELECT shard, token FROM valid
"""
"""Changes the records if all tokens are valid, and returns the valid ones. The number of a write rises, so
that one which its sender gave up cannot overwrite a later one. Each deleted key is looked up by itself,
because for a join the planner reads all records of the application.
"""

READ_RECORDS: Final = """
    SELECT shard, key, value FROM cachegrid_records
    WHERE app = %(app)s AND shard = ANY (%(shards)s::integer[])
"""

BEAT: Final = """
    WITH renewed AS (
        INSERT INTO cachegrid_members
        VALUES (%(app)s, %(member)s, %(heartbeat)s, now() + make_interval(secs => %(ttl)s))
        ON CONFLICT (app, member) DO UPDATE SET heartbeat = excluded.heartbeat, expires = excluded.expires)
    SELECT member, heartbeat FROM cachegrid_members WHERE app = %(app)s AND expires > now()
"""

READ_MEMBERS: Final = "SELECT member FROM cachegrid_members WHERE app = %(app)s AND expires > now()"

WITHDRAW: Final = """
    DELETE FROM cachegrid_members WHERE (app, member) IN (
        SELECT app, member FROM cachegrid_members
        WHERE app = %(app)s AND (member = %(member)s OR expires < now()) FOR UPDATE SKIP LOCKED)
"""
"""Removes the row of a member, and those of members that died."""
