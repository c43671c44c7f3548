"""The side that serves a shard: its runs, entities and schedules."""
