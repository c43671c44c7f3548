"""Raft: the groups that replicate consistent structures and jobs."""
