"""Membership: how members find each other, and learn by gossip who lives."""
