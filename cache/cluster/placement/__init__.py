"""Placement: which members hold each partition, and when they may serve it."""
