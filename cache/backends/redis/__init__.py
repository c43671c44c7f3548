"""The `Cache` interface on Redis and Valkey, with one server or a cluster."""
