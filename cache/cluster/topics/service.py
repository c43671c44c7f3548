"""At-most-once topics: announces subscriptions to other members, and delivers messages.

The publisher sends a message directly to the members that have subscribers. It never waits, because each
member has its own outbox. A dead, slow or unreachable member fills only that outbox.

Members announce subscriptions directly, because a gossip packet holds a few hundred bytes and there may be
thousands of topics. Broadcasting instead would make every member pay for every message. An announcement costs
one small request per member and change. Until its first announcement arrives, a member receives everything.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from functools import partial
from typing import Final

from cache.asyncio_cleanup import time_limit
from cache.cluster.ids import MemberId
from cache.cluster.membership.service import MembershipService
from cache.cluster.scope import Scope
from cache.cluster.topics.interest import NAMES_MAX, Interest, Matcher, Name, compile_pattern
from cache.cluster.topics.messages import (
    TOPIC_COLUMNS_MAX,
    AnnounceInterest,
    Deliver,
    InterestAnnounced,
)
from cache.cluster.topics.outbox import Inbox, Outbox
from cache.cluster.topics.subscription import Subscription
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.transport.turns import ROUND_STEPS
from cache.cluster.wire.messages import Done
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    ClosedError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.features.topics.plain import TopicCounts
from cache.globs import check_ranges
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

ANNOUNCE_TIMEOUT: Final = 1.0
"""Seconds that a member has to acknowledge an announcement, and that `subscribe` waits for all members."""

RETRY_INTERVAL: Final = 0.2
"""Seconds before a failed announcement is repeated."""

DELIVER_TIMEOUT: Final = 2.0
"""Seconds after which unacknowledged messages count as lost, and their request slot becomes free."""

BATCHES_MAX: Final = 16
"""Batches of one member that may wait for delivery. They pile up only after `DELIVER_TIMEOUT`."""

STEP_DELIVERIES: Final = 8
"""Deliveries, or tested patterns, that count as one step."""

DELIVERY_BYTES: Final = 1024
"""Bytes of a message that count as a further delivery."""


class _Other:
    """The state kept for another member: pending announcements, outbox and inbox."""

    def __init__(self, outbox: Outbox) -> None:
        self.outbox = outbox
        self.inbox = Inbox()
        self.batch_count = 0
        self.is_first = True
        self.unannounced: dict[Name, None] = {}
        self.is_busy = False
        self.announced = asyncio.Event()


class TopicService:
    """Publishes and delivers the messages of at-most-once topics on one member."""

    def __init__(
        self, *, membership: MembershipService, rpc: RpcEndpoint, scope: Scope, metrics: Metrics
    ) -> None:
        self.member = membership.local().id
        self._membership = membership
        self._rpc = rpc
        self._scope = scope
        self._streams = itertools.count(1)
        self._others: dict[MemberId, _Other] = {}
        self._topics: dict[str, dict[Subscription, None]] = {}
        self._patterns: dict[str, tuple[Matcher, dict[Subscription, None]]] = {}
        self._closed = False
        self._delivering = asyncio.Lock()
        """Keeps received batches in order while one of them yields to the event loop."""
        self._spent_steps = 0
        self.interest = Interest()
        self.interest.join(self.member)
        self.interest.learn(self.member, (), is_first=True)
        self._published = metrics.counter("topics.published")
        self._delivered = metrics.counter("topics.delivered")
        self._rejected = metrics.counter("topics.outbox_full")
        self._failed = metrics.counter("topics.undelivered")
        self._lost = metrics.counter("topics.lost")
        self._late = metrics.counter("topics.late")
        metrics.gauge("topics.subscriptions", lambda: len(self._subscriptions()))
        metrics.gauge("topics.waiting", lambda: sum(len(o.outbox) for o in self._others.values()))
        rpc.register(AnnounceInterest, self._on_interest)
        rpc.register(Deliver, self._on_deliver)
        membership.subscribe(self._on_members)
        self._on_members()

    def close(self) -> None:
        """End every subscription; idempotent."""
        self._closed = True
        for subscription in self._subscriptions():
            subscription.end(ClosedError("the node was closed"))

    def counts(self) -> TopicCounts:
        """Return the cluster's subscriber counts."""
        return TopicCounts(self.interest.topics(), self.interest.patterns())

    def _subscriptions(self) -> list[Subscription]:
        of_patterns = (subscriptions for _, subscriptions in self._patterns.values())
        return [s for group in (*self._topics.values(), *of_patterns) for s in group]

    # -- members -----------------------------------------------------------------------------------

    def _on_members(self) -> None:
        live = {member.id: None for member in self._membership.members()}
        for member in list(self._others):
            if member not in live:
                self._others.pop(member).announced.set()
                self.interest.leave(member)
        for member in live:
            if member != self.member and member not in self._others:
                self._others[member] = _Other(Outbox(next(self._streams)))
                self.interest.join(member)
                self._announce_soon(member)

    def _announce_soon(self, member: MemberId) -> None:
        other = self._others[member]
        other.announced.clear()
        if not other.is_busy and not self._closed:
            other.is_busy = True
            # Batch all changes of this loop iteration.
            asyncio.get_running_loop().call_soon(self._begin_announcing, member, other)

    def _begin_announcing(self, member: MemberId, other: _Other) -> None:
        if not self._closed:
            self._scope.spawn(self._announce(member, other), name=f"topics.announce.{member}")

    async def _announce(self, member: MemberId, other: _Other) -> None:
        """Announce changes to a member until none is left, or the member is gone."""
        try:
            while self._others.get(member) is other and (other.is_first or other.unannounced):
                if not await self._announce_once(member, other):
                    await asyncio.sleep(RETRY_INTERVAL)
        finally:
            other.is_busy = False
            other.announced.set()

    async def _announce_once(self, member: MemberId, other: _Other) -> bool:
        """Announce the next batch of changes; return whether it arrived."""
        mine = self.interest.counts_of(self.member)
        if is_first := other.is_first:
            other.unannounced = dict.fromkeys(mine)
        names = list(itertools.islice(other.unannounced, TOPIC_COLUMNS_MAX))
        for name in names:
            del other.unannounced[name]
        message = AnnounceInterest(
            is_first=is_first,
            patterns=[is_pattern for is_pattern, _ in names],
            names=[text for _, text in names],
            counts=[mine.get(name, 0) for name in names],
            wants_list=not self.interest.has_announced(member),
        )
        other.is_first = False
        record = self._membership.member(member)
        try:
            if record is None:
                raise UnavailableError(f"{member} is not known any more")
            response = await self._rpc.call(record.address, message, timeout=ANNOUNCE_TIMEOUT)
        except CacheError as error:
            logger.debug("topics.tell_failed member=%s error=%s", member, error)
            other.is_first = other.is_first or is_first
            other.unannounced.update(dict.fromkeys(names))
            return False
        assert isinstance(response, InterestAnnounced)
        other.is_first = other.is_first or not response.accepted
        return True

    def _on_interest(self, message: AnnounceInterest, peer: Peer) -> Reply:
        if peer.member is None or peer.member == self.member:
            raise RemoteProtocolError("only other members have subscribers")
        if peer.member not in self._others:
            raise UnavailableError(f"{peer.member} is not known here yet")
        names = list(zip(message.patterns, message.names, strict=True))
        held = 0 if message.is_first else len(self.interest.counts_of(peer.member))
        if held + len(names) > 2 * NAMES_MAX:
            raise RemoteProtocolError(f"more than {NAMES_MAX} topics and patterns")
        announced = zip(names, message.counts, strict=True)
        accepted = self.interest.learn(peer.member, announced, is_first=message.is_first)
        if message.wants_list:
            self._others[peer.member].is_first = True
            self._announce_soon(peer.member)
        return InterestAnnounced(accepted=accepted)

    # -- subscribing -------------------------------------------------------------------------------

    async def add(self, subscription: Subscription) -> None:
        """Start delivering to a subscription; return once all responding members know of it.

        Raises:
            ConfigError: the ranges of the pattern are too wide.
            OverloadedError: this member has subscribers of too many topics and patterns.
        """
        if self._closed:
            raise ClosedError("the node is closed")
        name = subscription.name
        group = self._group(name)
        held = self.interest.counts_of(self.member)
        if group is None and len(held) >= NAMES_MAX:
            raise OverloadedError(
                f"this member has subscribers of {NAMES_MAX} topics and patterns; "
                "use a pattern, or another member"
            )
        if group is None:
            group = {}
            if name[0]:
                check_ranges(name[1])
                self._patterns[name[1]] = (compile_pattern(name[1]), group)
            else:
                self._topics[name[1]] = group
        group[subscription] = None
        self._changed(name, len(group))
        with suppress(TimeoutError):
            async with time_limit(ANNOUNCE_TIMEOUT):
                for other in list(self._others.values()):
                    await other.announced.wait()

    def remove(self, subscription: Subscription) -> None:
        """Stop delivering to a subscription; idempotent."""
        name = subscription.name
        group = self._group(name)
        if group is None or group.pop(subscription, self) is self:
            return
        if not group:
            del (self._patterns if name[0] else self._topics)[name[1]]
        self._changed(name, len(group))

    def _group(self, name: Name) -> dict[Subscription, None] | None:
        if name[0]:
            found = self._patterns.get(name[1])
            return None if found is None else found[1]
        return self._topics.get(name[1])

    def _changed(self, name: Name, count: int) -> None:
        self.interest.learn(self.member, ((name, count),), is_first=False)
        for member, other in self._others.items():
            other.unannounced[name] = None
            self._announce_soon(member)

    # -- publishing --------------------------------------------------------------------------------

    def publish(self, topic: str, value: bytes) -> int:
        """Queue a message; return the number of subscribers that it is sent to.

        Raises:
            ClosedError, WrongLoopError, ForkedProcessError: the node is closed, or not usable from here.
        """
        if self._closed:
            raise ClosedError("the node is closed")
        if self._rpc.guard is not None:
            self._rpc.guard.check()
        self._published.add()
        reached = 0
        for member, count in self.interest.receivers(topic).items():
            if member == self.member:
                self._hand_out(topic, value, member)
            elif not self._send(member, topic, value):
                continue
            reached += count
        return reached

    def _send(self, member: MemberId, topic: str, value: bytes) -> bool:
        other = self._others[member]
        outbox = other.outbox
        if not outbox.add(topic, value):
            self._rejected.add()
            return False
        if not outbox.is_due and outbox.may_send:
            outbox.is_due = True
            # Batch all messages of this loop iteration.
            asyncio.get_running_loop().call_soon(self._flush, member, other)
        return True

    def _flush(self, member: MemberId, other: _Other) -> None:
        outbox = other.outbox
        outbox.is_due = False
        while outbox.may_send and self._others.get(member) is other and not self._closed:
            record = self._membership.member(member)
            assert record is not None, "a live member is known"
            request = outbox.take()
            call = self._rpc.call(record.address, request, timeout=DELIVER_TIMEOUT)
            call.add_done_callback(partial(self._on_response, member, other, len(request.topics)))

    def _on_response(
        self, member: MemberId, other: _Other, count: int, call: asyncio.Future[Reply]
    ) -> None:
        other.outbox.complete()
        if not call.cancelled() and call.exception() is not None:
            self._failed.add(count)
        if not other.outbox.is_due:
            self._flush(member, other)

    # -- delivering --------------------------------------------------------------------------------

    async def _on_deliver(self, message: Deliver, peer: Peer) -> Reply:
        """Deliver a batch in slices. Until the reply, further messages wait in the publisher's outbox."""
        other = None if peer.member is None else self._others.get(peer.member)
        if peer.member is None or other is None:
            raise UnavailableError(f"{peer.member} is not known here")
        if other.batch_count >= BATCHES_MAX:
            raise OverloadedError(f"{BATCHES_MAX} batches of {peer.member} wait for delivery")
        old, lost = other.inbox.receive(message)
        self._late.add(old)
        self._lost.add(lost)
        other.batch_count += 1
        try:
            async with self._delivering:
                for topic, value in zip(message.topics[old:], message.values[old:], strict=True):
                    if self._spent_steps >= ROUND_STEPS:
                        self._spent_steps = 0
                        await asyncio.sleep(0)
                    reached = self._hand_out(topic, value, peer.member)
                    self._spent_steps += self.steps(reached, len(value))
        finally:
            other.batch_count -= 1
        return Done()

    def steps(self, subscriber_count: int, size_bytes: int) -> int:
        """Estimate the work of matching and delivering one message, in steps of `Turns`."""
        deliveries = subscriber_count * (1 + size_bytes // DELIVERY_BYTES)
        return 1 + (deliveries + self.interest.pattern_count) // STEP_DELIVERIES

    def _hand_out(self, topic: str, value: bytes, publisher: MemberId) -> int:
        """Deliver a message to this member's subscribers; return their number."""
        reached = list(self._topics.get(topic, ()))
        for fits, subscriptions in self._patterns.values():
            if fits(topic):
                reached += subscriptions
        for subscription in reached:
            subscription.deliver(topic, value, publisher)
        self._delivered.add(len(reached))
        return len(reached)
