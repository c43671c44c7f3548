"""Entries by key: reads, writes, counters and batches."""
