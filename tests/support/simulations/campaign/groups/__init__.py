"""The campaign of Raft groups on whole nodes: its faults, clients and checks."""
