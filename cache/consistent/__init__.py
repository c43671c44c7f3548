"""Structures that stay consistent through failures, replicated by Raft."""
