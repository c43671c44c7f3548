"""The `Mutation` type and the general mutations. See docs/internals/mutations.md."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tests.mutations.faults import (
    Fault,
    after,
    always,
    assign,
    before,
    condition,
    drop,
    in_string,
    instead,
    never,
    returns,
    skip,
    swap,
)

CAMPAIGN: Final = "campaign"
RAFT_CAMPAIGN: Final = "raft campaign"


@dataclass(frozen=True, slots=True)
class Mutation:
    """A fault that disables one safeguard, and the test or campaign that must then fail."""

    name: str
    target: str
    """Qualified name of a function, class or constant; see `targets.locate`."""
    fault: Fault | tuple[Fault, ...]
    killer: str = CAMPAIGN
    """A key of `run.CAMPAIGNS`, or a path or test id for pytest."""
    first: int = 0
    """First seed of the campaign, chosen because it catches the fault."""

    @property
    def faults(self) -> tuple[Fault, ...]:
        """The faults to plant together."""
        return self.fault if isinstance(self.fault, tuple) else (self.fault,)


GATHERED: Final = "tests/integration/cluster/test_gathered_writes.py"
GATHERED_READS: Final = "tests/integration/cluster/test_gathered_reads.py"
READS_TESTS: Final = "tests/unit/cluster/routing/test_reads.py"
REDIS: Final = "tests/integration/servers/test_redis.py"
NEAR: Final = "tests/integration/structures/test_near_cache.py"
NEAR_COPIES: Final = "tests/unit/cluster/near/test_copies.py"
LOCK_TESTS: Final = "tests/integration/structures/test_locks.py"
QUERY_TESTS: Final = "tests/integration/structures/test_queries.py"
INDEX_TESTS: Final = "tests/unit/cluster/queries/test_index.py"
RELIABLE: Final = "tests/integration/structures/test_reliable_topics.py"
ENTRY_EVENTS: Final = "tests/integration/structures/test_entry_events.py"
STORES_TEST: Final = "tests/integration/structures/test_stores.py"
REPEATED_TEST: Final = "tests/integration/cluster/test_repeated_writes.py"
CHECKER: Final = "tests/unit/testing/test_linearizability.py"
STORE: Final = "tests/unit/storage"
LAG: Final = "tests/unit/cluster/membership/test_lag.py"

DISCOVERY: Final = "tests/integration/cluster/test_discovery_kinds.py"
RECENT_TESTS: Final = "tests/unit/cluster/replication/test_recent.py"
RECENT_READS: Final = "tests/integration/cluster/test_recent_reads.py"
ACCELERATOR_TESTS: Final = "tests/unit/test_accelerator.py"
CLIENT: Final = "tests/integration/structures/test_client.py"
LINK_TESTS: Final = "tests/unit/testing/proxy/test_links.py"

MUTATIONS: Final = (
    Mutation(
        "acknowledge before the copies have it",
        "Commits._send",
        returns("None"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "a write that was forgotten never ends",
        "Upkeep._sweep",
        skip("end_overdue"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "sleep through the table that names the next owner",
        "Router._wait_for_table",
        instead("wait", "await asyncio.sleep(seconds)"),
        "tests/integration/cluster/test_crash.py",
    ),
    Mutation(
        "gathered reads: an owner that is silent is the end of them",
        "MapAccess.read_again",
        always("RETRIED"),
        GATHERED_READS,
    ),
    Mutation(
        "gathered reads: nobody asks for the quorum, or for the thread",
        "Router.begin_read",
        skip("check_member_quorum"),
        GATHERED_READS,
    ),
    Mutation(
        "lone reads: what one brought is kept", "Reads.value_of", skip("forget_lone"), READS_TESTS
    ),
    Mutation(
        "lone reads: one under way is forgotten", "Reads.forget_lone", drop("done"), READS_TESTS
    ),
    Mutation(
        "gathered reads: a closed node asks", "Router.begin_read", drop("closed"), GATHERED_READS
    ),
    Mutation(
        "gathered writes: those with other copies travel along",
        "routes_of",
        (
            instead(
                "if routes",
                "if holders[0] not in routes:\n"
                "    routes[holders[0]] = Route(address, holders)\n"
                "of_partition.append(routes[holders[0]])",
            ),
            skip("append holders"),
        ),
        GATHERED,
    ),
    Mutation(
        "gathered writes: any epoch will do",
        "Holder._on_replicate_each",
        skip("check_epoch"),
        GATHERED,
    ),
    Mutation(
        "gathered writes: an epoch that was accepted is accepted from anybody",
        "Holder._on_replicate_each",
        drop("owners partition"),
        GATHERED,
    ),
    Mutation(
        "gathered writes: a later version on a copy is not told",
        "Holder._on_replicate_each",
        condition("is_later", "not replica.apply(name, key, entry) and entry is None"),
        GATHERED,
    ),
    Mutation(
        "gathered writes: what a holder refused counts as confirmed",
        "Sender._each_answered",
        assign(
            "special refused",
            "{place: failure_to_exception(failure) for place, failure in reply.refused[:0]}",
        ),
        GATHERED,
    ),
    Mutation(
        "gathered writes: one confirmation answers for all",
        "after_each",
        assign("left batches", "min(1, len(alone) + len(written.batches))"),
        GATHERED,
    ),
    Mutation(
        "gathered writes: what is sent alone overtakes them",
        "Sender._send",
        never("gathered"),
        GATHERED,
    ),
    Mutation(
        "forget a write that a copy is still asked for",
        "Sender._missed",
        before("return", "ownership.pending.pop(pending, None)", at=(2, 3)),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "send writes to no copy",
        "Commits.put",
        condition("holders", "ownership.holders is not None"),
    ),
    Mutation(
        "ignore epochs: let a deposed owner write",
        "Holder._check_epoch",
        condition("usurper", "stale and usurper and False"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "serve while not the owner any more",
        "ReplicationService._on_table",
        instead("del owned", "continue"),
    ),
    Mutation(
        "hand over without waiting for the last writes",
        "Handover.release",
        never("any"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "keep what a fenced owner wrote",
        "Ownership.abandon",
        skip("undo"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "remember an operation that was undone",
        "Ownership._undo",
        skip("forget"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "count a joining copy that missed a write",
        "Ownership.deactivate",
        condition("replicas", "holder"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "apply an older version",
        "PartitionReplica.apply",
        condition("origin", "held.hlc != hlc or held.origin != entry.origin"),
        "tests/unit/cluster/replication",
    ),
    Mutation("forget deletes at once", "Stamper.tombstone", drop("tombstone_lifetime")),
    Mutation(
        "digest that skips tombstones",
        "PartitionReplica.apply",
        instead(
            "digest replace",
            "self._sign(map_name, key, held)\n"
            "if entry.value is not None:\n"
            "    self._sign(map_name, key, entry)",
        ),
    ),
    Mutation(
        "have the garbage collector look at every entry",
        "entries:Entry",
        drop("gc"),
        "tests/unit/cluster/replication/test_entries.py",
    ),
    Mutation(
        "keep an instant for each entry that never ends",
        "Stamper.expires_at",
        never("inf"),
        "tests/unit/cluster/owner/test_operations.py",
    ),
    Mutation(
        "keep a number for the origin of each entry",
        "ReplicationService.shared_origin",
        returns("origin"),
        "tests/integration/cluster/test_gathered_writes.py",
    ),
    Mutation(
        "start a time to live anew on every copy",
        "entry_of",
        swap("now + ttl", "now + max(ttl, 5.0)"),
    ),
    Mutation(
        "expire too early",
        "PartitionReplica.get",
        condition("expires_at", "entry is None or now >= entry.expires_at - 1.0"),
    ),
    Mutation("never expire", "PartitionReplica.get", drop("expires_at")),
    Mutation(
        "expire too early where the owner reads",
        "MapAccess.begin_read",
        swap("entry.expires_at", "entry.expires_at - 1.0"),
    ),
    Mutation("never expire where the owner reads", "MapAccess.begin_read", drop("expires_at")),
    Mutation(
        "look at an entry once, and too early",
        "PartitionReplica.sweep",
        skip("add expires_at"),
        "tests/unit/cluster/replication/test_replica_laws.py",
    ),
    Mutation(
        "look at what ends far away when it is long over",
        "ExpiryWheel.add",
        assign("tick narrower", "(tick >> narrower) + 1 << narrower"),
        "tests/unit/cluster/replication/test_expiry.py",
    ),
    Mutation(
        "promote a copy that is not complete",
        "Coordinator._complete_copies",
        condition("caught_up", "member in live"),
        "tests/unit/cluster/partitions",
    ),
    Mutation(
        "give a partition away while its owner still serves it",
        "Coordinator._next_row",
        condition("released", "owner"),
        "tests/unit/cluster/partitions",
    ),
    Mutation(
        "keep the epoch when the owner changes",
        "Coordinator._next_row",
        condition("same", "row.epoch"),
    ),
    Mutation(
        "use the same epochs on both sides of a split",
        "epoch_of",
        drop("coordinator 12"),
        "tests/unit/cluster/partitions",
    ),
    Mutation(
        "trust copies of the other side of a split",
        "Coordinator._next_row",
        skip("del replicas"),
        "tests/unit/cluster/partitions",
    ),
    Mutation(
        "lose partitions silently", "Coordinator._next_row", skip("lost_at version"), first=55
    ),
    Mutation(
        "never strike a copy that does not answer",
        "Coordinator.strike",
        skip("struck"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "drop stray data instead of offering it",
        "Repair._offer",
        (skip("answer call"), skip("Offered")),
        first=13,
    ),
    Mutation(
        "stamp merged versions as if written now",
        "Sender._reconcile",
        never("merging"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "ignore that a copy has a later version",
        "Sender._outcome",
        never("ownership"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "forget operation ids",
        "MapOwner._repeated",
        always("done"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "say rejected although an attempt was sent",
        "Router._until_answered",
        always("unknown"),
        "tests/unit/cluster/routing/test_router.py",
    ),
    Mutation(
        "store although the key changed since it was read",
        "_holds",
        returns("True", "version"),
        "tests/integration/structures/test_processors.py",
    ),
    Mutation(
        "keep what a function changed before it raised",
        "Processors.run",
        instead("raise ExecutionError", "return (entry.take(), encode_value(None))"),
        "tests/integration/structures/test_processors.py",
    ),
    Mutation(
        "run a function again for a retry",
        "MapOwner._repeated",
        condition("done", "done is None or isinstance(message, Execute)"),
        "tests/integration/structures/test_processors.py",
    ),
    Mutation(
        "let an operation of a pipeline overtake a refused one",
        "MapOwner._on_pipelined",
        skip("broken place None"),
        "tests/integration/structures/test_pipelines.py",
    ),
    Mutation(
        "send a copy later writes than one that it missed",
        "Sender._send",
        (skip("backlog pending"), skip("return", at=(1, 2))),
        "tests/integration/cluster/test_repeated_writes.py",
    ),
    Mutation(
        "let the next message of a pipeline overtake a refused operation",
        "Pipeline._together",
        skip("update"),
        "tests/integration/structures/test_pipelines.py",
    ),
    Mutation(
        "go on with a key of a pipeline after an operation that may yet arrive",
        "Pipeline._again",
        never("isinstance"),
        "tests/integration/structures/test_pipelines.py",
    ),
    Mutation(
        "call a key of a pipeline rejected that was written",
        "_errors",
        never("is_write"),
        "tests/integration/structures/test_pipelines.py",
    ),
    Mutation(
        "do a key of a batch again by another id",
        "Batches._send",
        assign("numbers", "itertools.count(sent.operation + 1)"),
        "tests/unit/cluster/routing/test_batches.py",
    ),
    Mutation(
        "let a coordinator that stood still confirm its own table",
        "Router._read_patiently",
        drop("stalled"),
        "tests/integration/faults/test_campaign.py",
    ),
    Mutation(
        "believe the table after a stall",
        "MapAccess.begin_read",
        always("validity"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "compare doubtful copies only at the next round",
        "Repair._anti_entropy",
        never("needs_repair"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "look for stray data only after a new table",
        "Repair._offer_orphans",
        instead("event_or_timeout", "await self._offers_due.wait()"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "never compare copies in the background",
        "Repair._anti_entropy",
        skip("compare_with_replicas"),
        first=56,
    ),
    Mutation(
        "leave without waiting for the hand-over",
        "Leaving._until_taken",
        never("deadline"),
        "tests/integration/cluster/test_leave.py",
    ),
    Mutation(
        "leave without asking whether the heir lives",
        "Leaving._until_taken",
        always("is_answered"),
        "tests/integration/cluster/test_leave.py",
    ),
    Mutation(
        "forget copies on leaving members while too few stay",
        "Coordinator._next_row",
        assign("replicas replica_count", "list(target)"),
        "tests/integration/cluster/test_leave.py",
    ),
    Mutation(
        "lose a refutation",
        "MemberView._refute",
        instead("broadcast", "return"),
        "tests/integration/cluster/test_split.py",
    ),
    Mutation(
        "wait no longer for a member that says that it stalls",
        "Swim._start_probe",
        assign("longer probe_interval", "0.0"),
        f"{LAG}::test_two_seconds_a_minute_for_an_hour_bury_nobody_and_are_suspected_once",
    ),
    Mutation("tell nobody of stalls", "Swim.tick", skip("set_local"), LAG),
    Mutation(
        "let a burst of accusers bury a suspect unheard",
        "MemberView.confirm",
        never("score"),
        "tests/unit/cluster/membership/test_conformance.py",
    ),
    Mutation(
        "take different views for equal ones",
        "MembershipService._on_compare",
        assign("equal", "True"),
        "tests/integration/cluster/test_split.py",
    ),
    Mutation(
        "serve below the member quorum",
        "ReplicationService.check_member_quorum",
        never("has_quorum"),
        "tests/integration/cluster/test_quorum.py",
    ),
    Mutation(
        "serve below the write quorum",
        "ReplicationService.check_write_quorum",
        never("replicas"),
        "tests/integration/cluster/test_quorum.py",
    ),
    Mutation(
        "accept packets without their authentication code",
        "PacketCodec._is_sealed",
        swap("hmac.compare_digest", "max"),
        "tests/unit/cluster/wire/test_packets.py",
    ),
    Mutation(
        "let every caller load",
        "LoadService._on_begin",
        never("token"),
        "tests/integration/structures/test_loads.py",
    ),
    Mutation(
        "store a load that a write overtook",
        "LoadService._store",
        assign("is_overtaken", "False"),
        "tests/integration/structures/test_loads.py",
    ),
    Mutation(
        "forget that a key was deleted while it was loaded",
        "MapOwner._on_modify",
        assign("removes name", "False"),
        "tests/integration/structures/test_loads.py",
    ),
    Mutation(
        "store a load whose tag was invalidated",
        "LoadService._store",
        drop("any"),
        "tests/integration/structures/test_loads.py",
    ),
    Mutation(
        "let a lease outlive its holder",
        "Leases.current",
        drop("is_alive"),
        "tests/integration/structures/test_loads.py",
    ),
    Mutation(
        "never renew a lease",
        "LoadService._on_renew",
        skip("renewed_at"),
        "tests/integration/structures/test_loads.py",
    ),
    Mutation(
        "begin a half listed partition again",
        "FanOut._round",
        skip("cursors after"),
        "tests/integration/structures/test_loads.py",
    ),
    Mutation(
        "read a backup by a table that may be old",
        "Router._read_patiently",
        drop("confirm"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "never ask for a later epoch",
        "Handover._reclaim",
        skip("report_fenced"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "let a suspect find out by itself",
        "Swim._correct_sender",
        condition("state", "member.state is MemberState.DEAD"),
        "tests/unit/cluster/membership/test_lives.py",
    ),
    Mutation(
        "do not take the way off a time to live",
        "Copier._send_once",
        drop("round_trip"),
        "tests/integration/cluster/test_ttl_in_transit.py",
    ),
    Mutation(
        "forget that times to live were long on the way",
        "Repair._compare",
        drop("has", at=(2, 2)),
        "tests/integration/cluster/test_ttl_in_transit.py",
    ),
    Mutation(
        "take a poll's answer for as fresh as its arrival",
        "NearCopies.follow",
        assign("verified_at", "max(source.verified_at, now)"),
        NEAR_COPIES,
    ),
    Mutation(
        "read near copies although their owner is silent",
        "MapCopies.get",
        condition("verified_at", "bound"),
        NEAR_COPIES,
    ),
    Mutation("keep near copies over a gap", "NearCopies.follow", skip("drop_older"), NEAR_COPIES),
    Mutation(
        "keep a near copy that a write of this member overtook",
        "NearCopies.install",
        never("is_outdated"),
        NEAR_COPIES,
    ),
    Mutation(
        "keep a near copy that a change may have overtaken",
        "NearCopies.install",
        drop("sequence source"),
        NEAR_COPIES,
    ),
    Mutation(
        "count a near copy's time to live from its arrival",
        "NearCopies.install",
        swap("sent_at + left", "now + left"),
        NEAR_COPIES,
    ),
    Mutation(
        "say nothing of a hand-over to near readers", "NearOwner.on_serving", skip("note_all"), NEAR
    ),
    Mutation(
        "let a stalled owner confirm near copies",
        "ReplicationService.check_current",
        never("stalled"),
        NEAR,
    ),
    Mutation(
        "keep near copies of a former owner",
        "NearReader._on_table",
        instead(
            "leave",
            "self.copies.leave([] and [partition for partition, (before, now) in pairs if before "
            "!= now])",
        ),
        NEAR,
    ),
    Mutation(
        "keep what a former owner says near",
        "NearReader.fetch",
        assign("is_present_owner", "owner is not None"),
        NEAR,
    ),
    Mutation(
        "believe what became known after a near copy was found, from another thread",
        "MapCopies.peek",
        condition("is_fresh", "not is_fresh"),
        "tests/unit/cluster/near/test_copies.py",
    ),
    Mutation(
        "compare copies without ending the owner before",
        "Holder._on_fetch_digests",
        skip("raise_fence"),
        "tests/integration/faults/test_safeguards.py::test_a_comparison_by_a_later_owner_ends_an_earlier_one[simulated]",
    ),
    Mutation(
        "forget what came near during a write", "Router.set", never("on_write", at=(2, 2)), NEAR
    ),
    Mutation(
        "forget what came near during a write that goes alone",
        "Router.call_owner",
        never("on_write", at=(2, 2)),
        NEAR,
    ),
    Mutation(
        "tell near readers nothing of evictions",
        "PartitionReplica.drop",
        skip("listener map"),
        NEAR,
    ),
    Mutation(
        "send topics only where somebody said so",
        "Interest._find",
        skip("setdefault"),
        "tests/unit/cluster/topics",
    ),
    Mutation(
        "deliver what was overtaken",
        "Inbox.receive",
        assign("old", "0"),
        "tests/unit/cluster/topics",
    ),
    Mutation(
        "let a silent member's outbox grow",
        "Outbox.add",
        never("messages"),
        "tests/unit/cluster/topics",
    ),
    Mutation(
        "show messages that a copy lacks",
        "Ring.read",
        never("unconfirmed"),
        f"{RELIABLE}::test_nobody_is_shown_what_a_copy_lacks",
    ),
    Mutation(
        "append a retried message again",
        "TopicOwner._on_append",
        never("done"),
        f"{RELIABLE}::test_a_retry_adds_nothing",
    ),
    Mutation(
        "overwrite messages without counting them",
        "TopicOwner._update_ring",
        skip("raise_floors"),
        f"{RELIABLE}::test_what_was_overwritten_is_reported_with_its_number",
    ),
    Mutation(
        "forget what was read on the other side of a split",
        "Ring._end",
        assign(
            "cursor CURSOR_MAX",
            "{name: found.cursor[name] for name in names if name in self._segments}",
        ),
        "tests/unit/cluster/topics",
    ),
    Mutation(
        "do not wait for a message that is merged late",
        "Ring.read",
        swap("HOLE_PATIENCE", "0"),
        "tests/unit/cluster/topics",
    ),
    Mutation(
        "hear a moved partition before its former owner was heard out",
        "EntryEvents._receive",
        swap("EVENT_BEGINS in reply.kinds", "False"),
        f"{ENTRY_EVENTS}::test_nothing_is_missed_when_partitions_move",
    ),
    Mutation(
        "say nothing when an owner died with events",
        "EntryEvents._follow_members",
        never("owned"),
        f"{ENTRY_EVENTS}::test_an_owner_that_dies_leaves_a_reported_gap",
    ),
    Mutation(
        "say nothing of events that were forgotten",
        "EntryEvents._receive",
        never("missed", at=(2, 3)),
        f"{ENTRY_EVENTS}::test_a_reader_that_is_slow_is_told_how_many_it_missed",
    ),
    Mutation(
        "keep a branch that nobody else follows",
        "PartitionService._take_in",
        drop("yielding"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "drop a stray copy that an owner counts on",
        "Repair._offer",
        drop("replication"),
        "tests/integration/faults/test_safeguards.py",
    ),
    Mutation(
        "on redis, store over a load without outdating it",
        "STORE",
        in_string(
            "redis.call('DEL', KEYS[place + 1])\n    stored = stored + 1", "stored = stored + 1"
        ),
        f"{REDIS}::test_writes_of_other_processes_outdate_a_load",
    ),
    Mutation(
        "on redis, keep a load whose tag was invalidated meanwhile",
        "END_LOAD",
        in_string("== 1 then is_kept = false end", "== 2 then is_kept = false end"),
        f"{REDIS}::test_writes_of_other_processes_outdate_a_load",
    ),
    Mutation(
        "on redis, keep a load that the register forgot",
        "END_LOAD",
        in_string("outcome == 'S' and redis.call('ZSCORE', register, name)", "outcome == 'S'"),
        f"{REDIS}::test_a_load_is_not_stored_when_the_register_forgot_it",
    ),
    Mutation(
        "on redis, read values that their tags have forgotten",
        "_PRELUDE",
        in_string(
            "name) then return false end\n  end\n  return true",
            "name) then break end\n  end\n  return true",
        ),
        f"{REDIS}::test_an_evicted_tag_takes_its_values_along",
    ),
    Mutation(
        "on redis, give everybody the lease at its end",
        "BEGIN_LOAD",
        in_string("if holder and holder ~= token then", "if holder and seen == '' then"),
        f"{REDIS}::test_when_a_loader_dies_one_of_those_who_wait_loads",
    ),
    Mutation(
        "on redis, leave a value to the tags of the one before",
        "_PRELUDE",
        in_string("if old then unindex(name, old) end\n  if tags", "if tags"),
        f"{REDIS}::test_nothing_is_left_when_values_have_gone",
    ),
    Mutation(
        "on redis, count in Lua's numbers",
        "INCREMENT",
        in_string(
            "redis.pcall('INCRBY', data, ARGV[2])\nlocal sum = redis.call('GET', data)",
            "redis.pcall('SET', data, string.format('%.0f', digits + ARGV[2]), 'KEEPTTL')\n"
            "local sum = redis.call('GET', data)",
        ),
        f"{REDIS}::test_counting_is_exact_and_keeps_tags",
    ),
    Mutation(
        "on redis, repeat a write that may have been carried out",
        "Router._repeated",
        never("not is_read"),
        f"{REDIS}::test_a_write_to_a_stopped_server_may_have_been_carried_out",
    ),
    Mutation(
        "on redis, open connections without a bound",
        "Server._found",
        drop("is_full", at=(2, 2)),
        "tests/unit/adapters/test_connection.py",
    ),
    Mutation(
        "let every node that looks wait for the others to begin",
        "MembershipService._find_cluster",
        never("was_first"),
        f"{DISCOVERY}::test_nodes_that_start_at_the_same_instant_are_one_cluster[simulated-2-static]",
    ),
    Mutation(
        "let every node that looks begin a cluster",
        "MembershipService._comes_before",
        returns("True", "member"),
        f"{DISCOVERY}::test_nodes_that_start_at_the_same_instant_are_one_cluster[simulated-2-static]",
    ),
    Mutation(
        "refuse no line of a file of peers",
        "parse_peers",
        skip("check_address"),
        "tests/unit/cluster/discovery/test_sources.py",
    ),
    Mutation(
        "let a client hear of deaths by chance only",
        "Router._until_answered",
        drop("member"),
        f"{CLIENT}::test_a_client_asks_for_the_table_when_a_write_fails[simulated]",
    ),
    Mutation(
        "let a client go back to an older table",
        "follow",
        drop("any"),
        "tests/unit/cluster/client/test_following.py",
    ),
    Mutation(
        "let a client learn no new addresses",
        "ClientSite._known",
        assign("addresses", "sorted(self._finder._peers)"),
        f"{CLIENT}::test_members_may_all_be_replaced[simulated]",
    ),
    Mutation(
        "take all clients for one reader",
        "NearOwner._on_poll",
        swap("peer.key", "peer.member or ''"),
        f"{CLIENT}::test_near_copies_of_several_clients_are_followed_each_by_itself[simulated]",
    ),
    Mutation(
        "let a lite member coordinate because it is the oldest",
        "elect",
        drop("holding"),
        "tests/integration/structures/test_lite.py",
    ),
    Mutation(
        "give a lock that another holds",
        "LockService._on_acquire",
        condition("in", "lock not in self._queues"),
        LOCK_TESTS,
    ),
    Mutation(
        "give a lock back for whoever asks", "LockService._on_release", drop("attempt"), LOCK_TESTS
    ),
    Mutation(
        "give a lock to whoever asked last",
        "LockService._on_acquire",
        swap("now - message.waited", "message.waited - now"),
        LOCK_TESTS,
    ),
    Mutation(
        "let a lock overwrite a later one of another side",
        "LockService._commit",
        drop("merging"),
        LOCK_TESTS,
    ),
    Mutation(
        "tell the number of a lock that another side took",
        "LockService._grant",
        condition("version", "held is not None"),
        LOCK_TESTS,
    ),
    Mutation(
        "give a lock to a request that comes after its release",
        "LockService._on_acquire",
        never("operations"),
        LOCK_TESTS,
    ),
    Mutation(
        "count a lease from the arrival of the answer",
        "DistributedLock._wait_for",
        assign("ends_at", "now + self._lease"),
        LOCK_TESTS,
    ),
    Mutation(
        "evict locks",
        "PartitionReplica.largest_map",
        drop("HIDDEN"),
        "tests/unit/cluster/replication/test_replica.py",
    ),
    Mutation(
        "leave what expired in the index", "PartitionReplica._replace", never("views"), INDEX_TESTS
    ),
    Mutation(
        "let an index forget what was written while it was made",
        "MapIndex.changed",
        condition("come None", "come is not None and (not field.pending)"),
        INDEX_TESTS,
    ),
    Mutation(
        "ask an index before it is complete", "QueryService._index", returns("index"), QUERY_TESTS
    ),
    Mutation(
        "on the RESP port, take strings of any length",
        "RequestParser._begin_bulk",
        condition("bulk_bytes_max", "length is None or length < 0"),
        "tests/unit/cluster/resp/test_parser.py",
    ),
    Mutation(
        "on the RESP port, count no memory for words",
        "RequestParser._begin_bulk",
        drop("ARGUMENT_OVERHEAD"),
        "tests/unit/cluster/resp/test_parser.py",
    ),
    Mutation(
        "on the RESP port, believe a line that is cut",
        "RequestParser._take_short",
        drop("0"),
        "tests/fuzz/test_resp.py",
    ),
    Mutation(
        "on the RESP port, keep slow subscribers",
        "RespConnection.push",
        never("resp_output_bytes_max"),
        "tests/unit/cluster/resp/test_connection.py",
    ),
    Mutation(
        "on the RESP port, read ahead without a bound",
        "RespConnection._regulate",
        assign("wanted waiting_bytes", "not busy or True"),
        "tests/unit/cluster/resp/test_connection.py",
    ),
    Mutation(
        "on the RESP port, let any number of clients in",
        "RespConnection.connection_made",
        never("resp_clients_max"),
        "tests/integration/servers/test_resp_limits.py::test_a_thousand_idle_connections_do_not_hinder_the_next",
    ),
    Mutation(
        "on the RESP port, ask for no password",
        "execute",
        never("authenticated"),
        "tests/integration/servers/test_resp_cluster.py::test_the_command_line_serves_redis_clients",
    ),
    Mutation(
        "on the RESP port, let a scan skip what follows",
        "cut",
        swap("last + 1", "last + 2 ** 30"),
        "tests/unit/cluster/resp/test_cursors.py",
    ),
    Mutation(
        "on the RESP port, compare ends without their condition",
        "expire",
        drop("ttl", at=(4, 5)),
        "tests/unit/cluster/resp/test_processors.py",
    ),
    Mutation(
        "tell an etcd that nobody vouches for",
        "EtcdGateway.load_tls",
        assign("ssl", "ssl._create_unverified_context(cafile=ca)"),
        "tests/integration/servers/test_etcd.py::test_over_tls_without_trust_nothing_is_registered",
    ),
    Mutation(
        "keep few postings as many are kept",
        "FEW",
        assign("FEW", "0"),
        f"{INDEX_TESTS}::test_the_index_of_a_small_partition_is_four_objects",
    ),
    Mutation(
        "write behind without a place in the queue", "Stores.changes", never("behind"), STORES_TEST
    ),
    Mutation(
        "take a write out of the queue before the store has it",
        "WriteBehind._write",
        before("write", "self._dequeue(store, batch)"),
        STORES_TEST,
    ),
    Mutation(
        "bring to the store what may yet be taken back",
        "WriteBehind._confirmed",
        drop("or", at=(2, 2)),
        f"{STORES_TEST}::test_what_is_not_confirmed_is_not_brought_to_the_store",
    ),
    Mutation(
        "bring a key to the store only while nobody writes it",
        "WriteBehind._confirmed",
        skip("wait"),
        f"{STORES_TEST}::test_a_key_that_is_always_being_written_reaches_the_store",
    ),
    Mutation(
        "evict writes that wait for a store",
        "PartitionReplica.largest_map",
        drop("HIDDEN"),
        STORES_TEST,
    ),
    Mutation(
        "apply what the store refused",
        "Store._call",
        after("if expired", "return None"),
        STORES_TEST,
    ),
    Mutation(
        "let writes of one key overtake each other on the way to the store",
        "Stores.turn",
        instead("places fromkeys", "places: list[tuple[str, bytes]] = []"),
        STORES_TEST,
    ),
    Mutation(
        "take what a store was asked for as a write of that moment",
        "Stores._keep",
        instead(
            "entry stamper",
            "stamper = self._writes.stamper(map_name)\n"
            "entry = stamper.live(loaded[0], stamper.expires_at(loaded[1]))",
        ),
        "tests/integration/faults/test_campaign.py",
    ),
    Mutation(
        "take what get_or_set loads before a store as a write of that moment",
        "LoadService._store",
        assign("has_store replication", "False"),
        f"{STORES_TEST}::test_what_a_side_of_a_split_loads_yields_to_writes_that_waited_on_the_other",
    ),
    Mutation(
        "load below what a load replaces",
        "loaded_above",
        drop("held"),
        f"{STORES_TEST}::test_a_row_is_loaded_once_also_in_place_of_what_ended",
    ),
    Mutation(
        "forget that a store may have a write that nobody waits for",
        "WriteThrough._write_together",
        skip("leave"),
        f"{STORES_TEST}::test_a_write_whose_caller_gave_up_is_finished",
    ),
    Mutation(
        "call a store before the copies know what for",
        "WriteThrough._write_together",
        skip("bring intended"),
        f"{STORES_TEST}::test_a_write_takes_effect_once_when_its_owner_dies_after_the_store_has_it",
    ),
    Mutation(
        "leave to the next owner what a store refused",
        "WriteThrough._write_together",
        instead(
            "bring finished",
            "list(((one.ownership, self._finished(map_name, one.key)) for one in writes))",
        ),
        f"{STORES_TEST}::test_what_the_store_refused_does_not_appear_when_its_owner_dies",
    ),
    Mutation(
        "finish a write that a store may have only when somebody asks",
        "MapOwner.start",
        skip("through start"),
        f"{STORES_TEST}::test_memory_gets_what_the_store_has_when_owner_and_caller_die",
    ),
    Mutation(
        "count keys that others remove meanwhile",
        "Removals._remove_through",
        drop("peek", at=(2, 2)),
        f"{STORES_TEST}::test_two_that_clear_a_map_count_each_key_once",
    ),
    Mutation(
        "clear what was written while the clear waited",
        "Removals._remove_through",
        assign(
            "removal begin", "self._begin(ownership, message, present, self._replication.stamp())"
        ),
        f"{REPEATED_TEST}::test_a_clear_through_a_store_has_one_place_in_the_order",
    ),
    Mutation(
        "clear without the writes that are under way",
        "WriteThrough.keys",
        drop("intents_of"),
        f"{REPEATED_TEST}::test_a_clear_through_a_store_has_one_place_in_the_order",
    ),
    Mutation(
        "delete rows that were loaded after a clear when it is repeated",
        "is_before",
        drop("or"),
        f"{REPEATED_TEST}::test_a_repeated_clear_spares_rows_that_were_loaded_since",
    ),
    Mutation(
        "count idle time from before the promotion",
        "MapBookkeeping.take_over",
        assign("used", "dict.fromkeys(live, now - self.rules.max_idle / 2)"),
        "tests/integration/structures/test_policies.py",
    ),
    Mutation(
        "never end idle entries of a partition that was taken over",
        "ReplicationService._take_over",
        skip("take_over"),
        "tests/integration/structures/test_policies.py",
    ),
    Mutation(
        "let near copies hide that an entry is read",
        "PartitionReplica.readable_for",
        always("books"),
        "tests/integration/structures/test_policies.py",
    ),
    Mutation(
        "end idle entries on the owner only",
        "Upkeep._end_idle",
        instead(
            "if ended",
            "if ended:\n"
            "    self._expired.add(len(ended))\n"
            "for name, key, entry in ended:\n"
            "    replica.apply(name, key, entry)",
        ),
        "tests/integration/structures/test_policies.py",
    ),
    Mutation(
        "checker: accept any answer",
        "Model.step",
        swap("answer is not ANY", "answer is ANY"),
        CHECKER,
    ),
    Mutation(
        "checker: forget what had to happen before an end",
        "Search._settled",
        condition("ending", "not done & self._bits[ending] and point % 2"),
        CHECKER,
    ),
    Mutation(
        "checker: operations of unknown end always happen",
        "_check_key",
        condition("order", "found.order is not None and len(found.order) == len(operations)"),
        CHECKER,
    ),
    Mutation(
        "checker: operations of unknown end never happen",
        "Search._usable",
        swap("count", "0"),
        CHECKER,
    ),
    Mutation(
        "checker: unknown effects before their invocation",
        "Search._usable",
        swap("self._unknown[:count]", "self._unknown"),
        CHECKER,
    ),
    Mutation(
        "checker: memoize without the state", "Search._is_known", drop("state", at=(2, 2)), CHECKER
    ),
    Mutation(
        "checker: pass what is undecided",
        "Report.require",
        condition("VIOLATION", "self.of(Verdict.VIOLATION) or undecided < undecided_max"),
        CHECKER,
    ),
    Mutation(
        "checker: tokens may repeat",
        "FencedLock.step",
        assign("risen", "operation.result >= latest"),
        CHECKER,
    ),
    Mutation(
        "checker: leave writes out as if they had never been",
        "_is_violated",
        assign("history", "[o for i, o in enumerate(prefix) if i in certain]"),
        CHECKER,
    ),
    Mutation(
        "store: acknowledge what a loss of power takes back",
        "SqliteStorage._connect",
        in_string("PRAGMA synchronous = FULL", "PRAGMA synchronous = NORMAL"),
        "tests/unit/storage/test_sqlite.py::test_every_commit_is_synced",
    ),
    Mutation(
        "store: take damage for the end of the log",
        "SqliteStorage._compare_with_mark",
        condition("count", "marked"),
        "tests/unit/storage/test_sqlite.py",
    ),
    Mutation("store: tear a commit", "SqliteStorage._transact", skip("execute", at=(1, 2)), STORE),
    Mutation("store: checksum without the position", "seal", drop("position", at=(2, 2)), STORE),
    Mutation(
        "store: return what is damaged", "unseal", condition("CHECKSUM_BYTES", "not sealed"), STORE
    ),
    Mutation("store: no lock", "SqliteStorage._take_lock", never("descriptor"), STORE),
    Mutation(
        "store: go on after a full disk",
        "SqliteStorage._work",
        instead("on_loop stop", "failure = None"),
        STORE,
    ),
    Mutation(
        "store: another node's data",
        "check_identity",
        condition("theirs", "ours != theirs and name != 'node'"),
        STORE,
    ),
    Mutation(
        "disk: a loss of power that loses nothing",
        "SimDisk.crash",
        condition("power_loss", "not power_loss and unsynced"),
        STORE,
    ),
    Mutation("proxy: cut the streams only", "Links._add", skip("add"), LINK_TESTS),
    Mutation("proxy: cut the packets only", "Links._add", skip("add_toxic"), LINK_TESTS),
    Mutation(
        "proxy: cut the streams dialled only",
        "_streams_of",
        returns("(((source, target), 'upstream'), ((source, target), 'upstream'))"),
        LINK_TESTS,
    ),
    Mutation(
        "proxy: heal all links but one",
        "Links.set_cuts",
        swap(
            "[d for d in self._toxics if self._is_cut(d)]",
            "[d for d in self._toxics if self._is_cut(d)][1:]",
        ),
        LINK_TESTS,
    ),
    Mutation(
        "proxy: cut both ways where one was to be",
        "Links.set_cuts",
        assign("wanted", "dict.fromkeys((cut for a, b in cuts for cut in ((a, b), (b, a))))"),
        LINK_TESTS,
    ),
    Mutation(
        "proxy: refuse a dial through a cut", "Links.route", swap("'wait'", "'refused'"), LINK_TESTS
    ),
    Mutation(
        "proxy: forget the faults set before a member came",
        "Links._open",
        skip("add_toxic"),
        LINK_TESTS,
    ),
    Mutation(
        "proxy: a cut that loses bytes",
        "toxics:KINDS",
        swap("Delayed(tally, lambda: float('inf'))", "Swallowing(tally, 0.0)"),
        "tests/unit/testing/proxy/test_shaping.py",
    ),
    Mutation(
        "proxy: lose what a removed toxic held back",
        "Shaper.flush",
        instead("items waiting", "items: list[Item] = []"),
        "tests/unit/testing/proxy/test_shaping.py",
    ),
    Mutation(
        "proxy: read on while the pipe is full",
        "Flow._regulate",
        skip("pause_reading"),
        "tests/integration/faults/test_proxy.py",
    ),
    Mutation(
        "proxy: tell the end before it is due",
        "_Side.eof_received",
        instead("feed", "self._connection.close(reset=False)"),
        "tests/integration/faults/test_proxy.py",
    ),
    Mutation(
        "proxy: a slow link that slowed nothing is no error",
        "TestCluster.mend",
        swap("affected != 0 or may_be_idle", "True"),
        "tests/integration/faults/test_link_faults.py::test_a_fault_that_affects_nothing_fails",
    ),
    Mutation(
        "proxy: let a test leave faults behind that did nothing",
        "TestCluster.__aexit__",
        skip("check_faults"),
        "tests/integration/faults/test_link_faults.py::test_a_fault_that_a_test_leaves_behind_has_to_affect_something_too",
    ),
    Mutation(
        "recent reads: remember a value that was overwritten",
        "PartitionReplica.apply",
        skip("forget"),
        RECENT_TESTS,
    ),
    Mutation(
        "recent reads: remember a value whose life was cut short",
        "PartitionReplica._replace",
        skip("forget"),
        RECENT_TESTS,
    ),
    Mutation(
        "recent reads: remember a value that was evicted or taken back",
        "PartitionReplica._forget",
        skip("forget"),
        RECENT_TESTS,
    ),
    Mutation(
        "recent reads: remember what is not served any more",
        "ReplicationService.refresh_serving",
        skip("clear"),
    ),
    Mutation(
        "recent reads: share values that can be changed",
        "RecentReads.note",
        drop("SHARED"),
        RECENT_TESTS,
    ),
    Mutation(
        "recent reads: let any thread add to them",
        "RecentReads.has_turn",
        returns("True", "is_node_thread"),
        RECENT_READS,
    ),
    Mutation("recent reads: grow without bound", "RecentReads.note", skip("clear"), RECENT_TESTS),
    Mutation(
        "recent reads: a malformed key from a peer stops the write",
        "RecentReads.forget",
        swap("UnicodeDecodeError", "KeyError"),
        RECENT_TESTS,
    ),
    Mutation(
        "recent reads: read from memory after a stall",
        "OwnedReads.get",
        always("validity"),
        RECENT_READS,
    ),
    Mutation(
        "recent reads: read from memory after a stall, in another thread",
        "OwnedReads.read_here",
        always("validity"),
        RECENT_READS,
    ),
    Mutation(
        "recent reads: read from memory what has ended", "OwnedReads.get", always("1"), RECENT_READS
    ),
    Mutation(
        "recent reads: read from memory what has ended, in another thread",
        "OwnedReads.read_here",
        always("1"),
        RECENT_READS,
    ),
    Mutation(
        "recent reads: take a subclass of text for its value",
        "OwnedReads.get",
        swap("type(key) is str", "isinstance(key, str)"),
        RECENT_READS,
    ),
    Mutation(
        "recent reads: a pipeline reads past its own writes",
        "MapAccess.recording",
        skip("recent_bytes_max"),
        RECENT_READS,
    ),
    Mutation(
        "recent reads: remember maps that count reads",
        "MapAccess.__init__",
        drop("watches_reads"),
        RECENT_READS,
    ),
    Mutation(
        "recent reads: share values among handles that decode differently",
        "MapAccess.__init__",
        drop("serializer"),
        RECENT_READS,
    ),
    Mutation(
        "recent reads: let a closed handle read on",
        "DistributedMap.close",
        skip("recent"),
        RECENT_READS,
    ),
    Mutation(
        "accelerator: take what another source was compiled from",
        "compiled_name",
        swap("source", "name.encode()"),
        f"{ACCELERATOR_TESTS}::test_a_changed_source_is_not_shadowed",
    ),
    Mutation(
        "accelerator: do not ask the variable",
        "accelerator:choose",
        condition("environ", "'' not in ('', '0')"),
        f"{ACCELERATOR_TESTS}::test_a_variable_has_python_run_everything",
    ),
    Mutation(
        "accelerator: what does not load stops the import",
        "accelerator:choose",
        swap("ImportError", "ZeroDivisionError"),
        f"{ACCELERATOR_TESTS}::test_a_file_that_is_no_module_is_as_none",
    ),
    Mutation(
        "accelerator: use what is slower on a later Python",
        "accelerator:choose",
        never("TOO_NEW"),
        f"{ACCELERATOR_TESTS}::test_on_a_python_where_it_gains_nothing_python_runs_the_source",
    ),
    Mutation(
        "accelerator: leave what other sources were compiled to",
        "remove",
        condition("name", "not but"),
        f"{ACCELERATOR_TESTS}::test_compiling_again_leaves_one_module",
    ),
    Mutation(
        "accelerator: say that it is there when it is not",
        "accelerated",
        assign("accelerated", "True"),
        f"{ACCELERATOR_TESTS}::test_a_variable_has_python_run_everything",
    ),
)
