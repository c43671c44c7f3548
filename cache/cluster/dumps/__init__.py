"""Dumps carry entries across a restart of the cluster: the last members write them, the next load them."""
