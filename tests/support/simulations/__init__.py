"""Searches for faults that run whole clusters in the simulator, outside of pytest."""
