"""Lets the workers of a host, which are no members, use Raft groups through their member."""
