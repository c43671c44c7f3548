"""Reads what the workers of release 039c8336 have left: dumps of format 1. Nothing here changes a dump."""
