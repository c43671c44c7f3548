"""`Backup`: takes the records and copies that owners send."""

from __future__ import annotations

from cache.cluster.ids import MemberId
from cache.cluster.net.messages import exact_decoder
from cache.cluster.net.rpc import Peer
from cache.cluster.placement.service import Placement
from cache.cluster.replication.messages import (
    Copy,
    Item,
    OpenStream,
    Piece,
    Position,
    Record,
    Replicate,
    Replicated,
)
from cache.cluster.replication.replicas import PartitionCopy, Replicas
from cache.errors import NotOwnerError, RemoteProtocolError
from cache.store.changes import KEYS, SWEEP, Change, absence_of, mark_of

_decode = exact_decoder(list[Item], "a list of records")

_STORED = Replicated()


class Backup:
    """The receiving side of replication."""

    def __init__(self, replicas: Replicas, placement: Placement) -> None:
        self._replicas = replicas
        self._placement = placement
        self._numbers: dict[MemberId, int] = {}
        self._pieces: dict[MemberId, bytearray] = {}

    def forget_absent(self) -> None:
        """Take no more records from members that no longer own their partitions."""
        lease_state = self._placement.lease_state
        for partition, replica in self._replicas.held.items():
            if replica.source is not None and not lease_state.is_owner(replica.source, partition):
                replica.source = None
        for member in self._numbers.keys() - self._placement.table.present.keys():
            del self._numbers[member]
            self._pieces.pop(member, None)

    def on_replicate(self, message: Replicate, peer: Peer) -> Replicated:
        """Store the items of a message."""
        return self._store(message.items, self._sender(message, peer), message.now)

    def on_piece(self, message: Piece, peer: Peer) -> Replicated:
        """Keep a piece, and store the items at their last one."""
        owner = self._sender(message, peer)
        pieces = self._pieces.pop(owner, bytearray()) if message.offset else bytearray()
        if len(pieces) != message.offset:
            raise NotOwnerError("a piece of this message is missing")
        pieces += message.items
        if message.has_more:
            self._pieces[owner] = pieces
            return _STORED
        return self._store(_decode(bytes(pieces)), owner, message.now)

    def _sender(self, message: Replicate | Piece, peer: Peer) -> MemberId:
        if (owner := peer.member) is None:
            raise RemoteProtocolError("only members replicate")
        is_late = message.number <= self._numbers.get(owner, 0)
        if is_late or self._placement.lease_state.effective is None:
            raise NotOwnerError(
                "this member has no table yet, or the sender has given this message up"
            )
        self._numbers[owner] = message.number
        return owner

    def _store(self, items: list[Item], owner: MemberId, now: float) -> Replicated:
        """Store items, in one transaction for each shard."""
        opened: dict[int, tuple[Position, int]] = {}
        refused: list[int] = []
        changes: list[Change] = []
        touched: dict[int, PartitionCopy] = {}
        try:
            for item in items:
                replica = self._accept(item, owner)
                if replica is None:
                    refused.append(item.partition)
                elif isinstance(item, OpenStream):
                    opened[item.partition] = replica.history.position, replica.history.floor
                else:
                    touched[item.partition] = replica
                    self._note(item, replica, changes, now)
            if touched:
                self._placement.follow_time(now)
                self._replicas.take(changes)
        except BaseException:
            for replica in touched.values():
                replica.source = None
                replica.history.lose_place(now)
            raise
        finally:
            for replica in touched.values():
                self._replicas.save(replica)
        return Replicated(opened, tuple(refused)) if opened or refused else _STORED

    def _accept(self, item: Item, owner: MemberId) -> PartitionCopy | None:
        replica = self._replicas.held.get(item.partition)
        if replica is None:
            return None
        if isinstance(item, OpenStream):
            table, coming = (
                self._placement.lease_state.effective,
                self._placement.lease_state.stored,
            )
            if table is None or coming is None or item.epoch < replica.fence:
                return None
            creation_epoch = self._replicas.member_store.cells.creation_epoch[item.partition]
            is_current = (
                creation_epoch
                == table.assignments[item.partition].creation_epoch
                == coming.assignments[item.partition].creation_epoch
            )
            if not is_current or not self._placement.lease_state.is_owner(owner, item.partition):
                return None
            if self._placement.lease_state.is_owner(self._placement.member, item.partition):
                return None
            replica.source, replica.fence, replica.doomed = owner, item.epoch, None
        elif isinstance(item, Record) and replica.doomed is None:
            if replica.source == owner and item.number != replica.history.number + 1:
                replica.source = None
        return replica if replica.source == owner else None

    def _is_in_sync(self, partition: int) -> bool:
        return self._placement.member in self._placement.table.assignments[partition].replicas

    def _note(
        self, item: Record | Copy, replica: PartitionCopy, changes: list[Change], now: float
    ) -> None:
        history = replica.history
        if isinstance(item, Copy) and replica.doomed is None:
            # Earlier items of this message may have rows that the store does not list yet.
            self._replicas.take(changes)
            changes.clear()
            history.lose_place(now)
            self._replicas.save(replica)
            held = self._replicas.marks(item.partition, is_brief=True) if item.is_whole else []
            replica.doomed = {mark for mark in held if mark[0] != KEYS}
            # At the end of the copy, a database that the owner lacks now may have new keys.
            gone = (mark for mark in held if mark[0] == KEYS and mark[1] not in item.databases)
            changes += map(absence_of, gone)
        changes += item.changes
        if replica.doomed is not None:
            replica.doomed.difference_update(map(mark_of, item.changes))
        if isinstance(item, Record):
            if replica.doomed is None:
                history.append(item.epoch, item.changes)
            if item.call is not None:
                history.remember(item.call, item.result, now)
        elif item.snapshot is not None:
            changes += [absence_of(mark) for mark in replica.doomed or () if mark[0] != SWEEP]
            if item.is_whole and self._is_in_sync(item.partition):
                # Writes count on records to replace this host's stamps, and a copy names no purged row.
                self._replicas.store.files.header.replace_stamps()
            replica.doomed = None
            history.adopt(item.snapshot)
