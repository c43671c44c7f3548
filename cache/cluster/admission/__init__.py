"""Approval of joining members, for clusters with `admit="ask"`."""
