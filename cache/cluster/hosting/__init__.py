"""Puts the parts together: a member in this process, or a worker's way to its host's."""
