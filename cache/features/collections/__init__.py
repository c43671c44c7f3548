"""Hashes, lists, sets and sorted sets, each under one key of a map."""
