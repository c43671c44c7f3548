"""The ports of a host: for Redis clients, and for probes, metrics and the dashboard."""
