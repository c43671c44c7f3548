"""Lets the workers of a host, which are no members, use Raft groups and each other through their member."""
