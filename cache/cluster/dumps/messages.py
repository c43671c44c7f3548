"""The messages with which starting members learn of each other's progress. Pure."""

from __future__ import annotations

from cache.cluster.wire.messages import SecondsRemaining, WireMessage


class FetchProgress(WireMessage, frozen=True, tag=55):
    """A starting member requests another member's progress. Answered by `StartProgress`."""


class StartProgress(WireMessage, frozen=True, tag=56):
    """A member's progress in starting, and how far back the cluster knows every delete."""

    is_open: bool
    """Whether the member holds data and serves its application."""
    is_loading: bool
    """Whether the member has dumps whose entries have not reached their owners yet."""
    whole: list[int] | None
    """Partitions that were complete in the member's dumps. None if it found no dump or already serves."""
    lived: SecondsRemaining
    """Seconds since the cluster started after a full stop, or infinity if unknown."""
    before: SecondsRemaining
    """Seconds before the cluster's start for which earlier runs kept every tombstone."""
    downtime: SecondsRemaining = 0.0
    """Age of the latest dump that the cluster started with. While `lived` is not known, this and `before`
    describe the member's own dumps."""
    was_last: bool = False
    """Whether the writers of the member's dumps owned all partitions."""
    is_dumping: bool = False
    """Whether the member is leaving and has stopped serving to dump, or other leavers took entries along."""
    is_leaving: bool = False
    settled_version: int = -1
    """Version of the member's table, if no replica is being copied and the member has no orphans."""
