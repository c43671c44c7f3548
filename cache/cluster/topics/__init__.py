"""Publish and subscribe.

`topic.py` and `service.py` deliver at most once, directly between members. `caller.py` and `owner.py` are the
two sides of reliable topics, which store their messages in a partition.
"""
