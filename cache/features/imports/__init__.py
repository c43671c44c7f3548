"""Stores entries, locks, indexes, topics and queued writes that come from elsewhere."""
