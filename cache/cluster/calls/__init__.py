"""Calls: how an operation reaches the owner of its key."""
