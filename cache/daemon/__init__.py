"""The process of a host that outlives its workers: its member, or without `peers` its ports."""
