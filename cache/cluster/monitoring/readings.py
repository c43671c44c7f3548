"""The catalogue of a member's readings: the meaning of each, and what to do when it rises. Pure.

`/metrics` and OpenTelemetry take their texts from here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from cache.cluster.monitoring.status import FunctionField, MapField

NORMAL: Final = "Nothing."


class Reading(NamedTuple):
    """The description of one reading."""

    name: str
    kind: str
    """One of counter, gauge and histogram."""
    meaning: str
    advice: str = NORMAL

    @property
    def help(self) -> str:
        """The help text in `/metrics`."""
        return self.meaning if self.advice == NORMAL else f"{self.meaning} {self.advice}"

    @property
    def prometheus_name(self) -> str:
        """The name in `/metrics`."""
        return f"cache_{self.name.replace('.', '_')}{'_total' * (self.kind == 'counter')}"


def describe(name: str, kind: str) -> Reading:
    """Return the description of a counter or a gauge, also of one that only another release has."""
    texts = (COUNTERS if kind == "counter" else GAUGES).get(name)
    return Reading(name, kind, *(texts or ("A reading of another release.",)))


DURATIONS: Final = Reading(
    "call.duration_seconds",
    "histogram",
    "Time in which the owner completed a call for one key, including the wait for its backups.",
    "Find the slow member or key with `cache top`.",
)

# The tables keep one reading in one or two lines.
# fmt: off
BY_MAP: Final[Mapping[MapField, Reading]] = {
    "hits": Reading("map.hits", "counter", "Reads of this member and its workers that found a value."),
    "misses": Reading("map.misses", "counter", "Reads of this member and its workers that found no value.",
        "Look for evictions, lost partitions or a short time to live."),
    "sets": Reading("map.sets", "counter", "Values that this member and its workers stored."),
    "deletes": Reading("map.deletes", "counter", "Entries that this member and its workers deleted."),
    "evicted": Reading("map.evictions", "counter", "Entries that this member evicted as their owner.",
        "If the hit rate falls, raise the limit or add members."),
    "entries": Reading("map.entries", "gauge", "Entries that this member owns.",
        "Give entries a time to live, or the map a limit."),
    "memory": Reading("map.memory_bytes", "gauge", "Bytes on this member, backups included.",
        "Give the map a limit, or add members."),
}
"""The readings of each map, by their field in `MapCounts`."""

BY_FUNCTION: Final[Mapping[FunctionField, Reading]] = {
    "hits": Reading("function.hits", "counter", "Calls of a cached function that got a stored value."),
    "misses": Reading("function.misses", "counter", "Calls of a cached function that waited for a load.",
        "Look for an argument that always differs, or a short time to live."),
    "loads": Reading("function.loads", "counter", "Times that a cached function itself was called."),
    "errors": Reading("function.errors", "counter", "Loads of a cached function that raised.",
        "Read the application's log."),
    "load_seconds": Reading("function.load_seconds", "counter", "Time that a cached function's loads took."),
}
"""The readings of each cached function, by their field in `FunctionCounts`."""

BY_TASK: Final[Mapping[str, Reading]] = {
    "running": Reading("runs.running", "gauge", "Runs that execute now."),
    "waiting": Reading("runs.waiting", "gauge", "Unfinished runs that do not execute, for any reason.",
        "`cache runs list --state waiting` gives the reasons."),
    "due": Reading("runs.due", "gauge", "Waiting runs that lack only a free slot or a suitable worker.",
        "Add workers, or raise the task's concurrency."),
    "failed": Reading("runs.failed", "gauge", "Failed runs that are still remembered and were not retried.",
        "`cache runs list --state failed` gives the errors."),
    "rate": Reading("runs.ended_per_second", "gauge", "Runs that ended in the last minute, per second."),
}
"""The readings of each task, by their field in the dashboard's `tasks`. Only `cache dashboard` has them."""

COUNTERS: Final[Mapping[str, tuple[str, str]]] = {
    "copies.invalidations": ("Invalidations sent to hosts and clients with copies of a key.", NORMAL),
    "copies.lapses": ("Leases of copies that a host did not renew. Writes may have waited for them.",
        "Outside crashes, look for a blocked event loop or a busy host."),
    "discovery.failures": ("Lookups or announcements of the discovery that failed.",
        "Check DNS, etcd or the callback; the log has the error."),
    "member.cannot_refute": ("Accusations against this member with the highest incarnation.",
        "Restart this member, and look for a faulty peer."),
    "member.dead": ("Members that were declared dead.", "`cache events` gives the cause."),
    "member.events_dropped": ("Inputs of the gossip dropped, because its queue was full.",
        "Look for a blocked event loop or a flood of packets."),
    "member.exchanges_spared": ("Exchanges of member lists skipped, because the lists were equal.", NORMAL),
    "member.implausible": ("Updates about members that were ignored as implausible.",
        "Look for a faulty peer."),
    "member.joined": ("Members that joined.", "Outside deploys, look for a process that keeps restarting."),
    "member.left": ("Members that left gracefully.", NORMAL),
    "member.name_conflict": ("Members that joined under the name of a live one.",
        "Outside deploys, give each member its own name."),
    "member.no_room": ("Members that did not fit into the member list.", "Raise `limits.members_max`."),
    "member.no_udp": ("Times that five probes in a row succeeded only over TCP.",
        "Open the cluster's port for UDP on both hosts, and check their NAT."),
    "member.not_admitted": ("Exchanges of member lists denied to nodes without approval.",
        "See `cache pending`."),
    "member.not_listening": ("Members whose port refused connections.",
        "Find out why a process ended without leaving."),
    "member.record_too_large": ("Records of members that did not fit into a packet.",
        "Shorten the member's name or tags."),
    "member.refuted": ("Suspected members that proved to be alive.",
        "Look for packet loss or blocked event loops."),
    "member.refuting": ("Wrong claims about this member that it has corrected.",
        "Look for a blocked event loop or packet loss here."),
    "member.stream_only": ("Probes that succeeded over TCP, but not over UDP.",
        "Open the cluster's port for UDP, too."),
    "member.suspect": ("Members that missed a probe.", "Look for packet loss or blocked event loops."),
    "packets.dropped.bad_mac": ("Packets with a wrong signature.", "Give all members the same secret."),
    "packets.dropped.malformed": ("Packets that could not be decoded.", "Look for a faulty peer."),
    "packets.dropped.not_ours": ("Packets of another protocol.", "Find the program that sends to this port."),
    "packets.dropped.other_cluster": ("Packets of a cluster with another name.",
        "Check `cluster_name` and `peers`."),
    "packets.dropped.replayed": ("Packets that were repeated or very late.", "Check the network."),
    "packets.dropped.too_large": ("Packets over the size limit.",
        "Find the program that sends to this port."),
    "packets.dropped.too_many_pings": ("Packets with more pings than allowed.", "Look for a faulty peer."),
    "packets.dropped.too_short": ("Packets shorter than a header.",
        "Find the program that sends to this port."),
    "packets.dropped.version": ("Packets of another protocol version.", "Finish the upgrade."),
    "packets.unknown_sender": ("Packets from senders that are not in the member list.",
        "Outside joins, look for a member that cannot join."),
    "partitions.forks_merged": ("Splits that were healed.", "Check the network; see `cache events`."),
    "partitions.lost": ("Partitions that lost all replicas, and began empty.",
        "Load their keys again. Raise `replica_count`."),
    "partitions.refusals": ("Times that this member stopped serving, because too many were out of reach.",
        "Restore the network; `/readyz` names the members."),
    "partitions.tables_adopted": ("Partition tables that this member has adopted.",
        "Outside deploys, see `cache events`."),
    "raft.foundings": ("Attempts to found a consensus group.", "If it keeps rising, see `cache raft info`."),
    "raft.gone_told": ("Notifications to peers that a Raft log of this member is gone.",
        "Give voters a `data_dir` that outlasts restarts."),
    "raft.unreachable": ("Raft messages dropped, because the voter had no address.",
        "Start the missing voter; see `cache raft info`."),
    "repair.copies_completed": ("New replicas that this owner has filled.", NORMAL),
    "repair.keys_sent": ("Rows sent to replicas that were catching up.", NORMAL),
    "replication.evicted": ("Entries that were evicted to stay within a limit.",
        "If the hit rate falls, raise the limit or add members."),
    "replication.expired": ("Entries that were removed after they had expired.", NORMAL),
    "replication.overdue": ("Times that calls had to wait, because a member was silent for a lease.",
        "Find the slow member with `cache top`."),
    "resp.commands": ("Commands of Redis clients.", NORMAL),
    "resp.connections": ("Connections that Redis clients have opened.",
        "If it rises with each request, use a connection pool."),
    "resp.errors": ("Error replies to Redis clients.", "Look for unsupported commands in the clients' logs."),
    "resp.protocol_errors": ("Redis connections closed for invalid input.",
        "Find the program that sends to this port."),
    "resp.rejected_clients": ("Redis connections rejected at the limit.", "Raise `limits.resp_clients_max`."),
    "resp.slow_clients": ("Redis clients dropped for making no progress.", "Find the client in the log."),
    "router.retries": ("Pauses of calls of this process that had to be tried again.",
        "Outside deploys, see `cache members`."),
    "rpc.calls": ("Requests sent to other members.", NORMAL),
    "rpc.clients_dropped": ("Clients dropped for making no progress.", "Find the client in the log."),
    "rpc.connections_rejected": ("Connections rejected at a limit.",
        "Raise `limits.connections_max` and `ulimit -n`."),
    "rpc.failures": ("Requests to which this member responded with an error.",
        "Outside deploys, read the callers' errors."),
    "rpc.handshake_timeouts": ("Connections whose handshake did not finish in time.",
        "Look for a port scanner or a frozen peer."),
    "rpc.late_replies": ("Replies that arrived after their caller had given up.",
        "Find the slow member with `cache top`."),
    "rpc.links_lost": ("Open connections to members that ended.", "Outside deploys, check the network."),
    "rpc.links_opened": ("Connections opened to members.", NORMAL),
    "rpc.links_silent": ("Connections closed, because the peer did not respond to a ping.",
        "Look for a frozen peer or a firewall."),
    "rpc.malformed": ("Connections closed for breaking the protocol.", "Find the peer in the log."),
    "rpc.one_way_sent": ("One-way messages to other members.", NORMAL),
    "rpc.one_way_dropped": ("One-way messages that could not be sent.", "Look for an unreachable voter."),
    "rpc.one_way_served": ("One-way messages that were handled.", NORMAL),
    "rpc.one_way_unserved": ("One-way messages without a handler here.",
        "Check that all members have the same settings."),
    "rpc.overloads": ("Requests rejected, because too much was pending for one peer.",
        "Limit the callers' concurrency, or raise `limits.in_flight_max`."),
    "rpc.refused_handshakes": ("Handshakes that one side rejected.",
        "Compare the secret, `cluster_name` and versions; the log has the reason."),
    "rpc.requests": ("Requests received from members and clients.", NORMAL),
    "rpc.timeouts": ("Requests that got no reply in time.", "Find the slow member with `cache top`."),
    "tls.refused": ("TLS handshakes that failed.", "Check the certificates and their expiry."),
}
"""The readings that only rise. A service that keeps such a total itself registers it by `Metrics.gauge`."""

GAUGES: Final[Mapping[str, tuple[str, str]]] = {
    "copies.sessions": ("Hosts and clients that keep copies of this member's keys.", NORMAL),
    "host.memory_limit_bytes": ("The memory limit of the store.", NORMAL),
    "host.processes": ("Workers of this host, and its member if it has one.",
        "Outside reloads, look for processes that do not exit."),
    "http.port": ("The HTTP port that this process holds, or 0.", NORMAL),
    "member.awareness": ("This member's doubt about its own health; 0 is healthy.",
        "Look for a blocked event loop or packet loss here."),
    "member.count": ("Live members, as this one sees them.", "If members disagree, the network is split."),
    "member.count.alive": ("Members that are not suspected.", NORMAL),
    "member.count.dead": ("Dead members that are still remembered.", "`cache events` gives the cause."),
    "member.count.left": ("Departed members that are still remembered.", NORMAL),
    "member.count.suspect": ("Members that are suspected now.", "`cache members` names them."),
    "member.lag": ("Seconds for which the event loop recently stalled.",
        "Look for a blocking call or a busy host."),
    "node.tasks": ("Background tasks of this member.", "If it never falls, look for calls that hang."),
    "partitions.serving": ("1, or 0 while this member rejects every call for lack of a quorum.",
        "Nothing. If it is 0, `/readyz` gives the reason."),
    "partitions.under_replicated": ("Partitions of the cluster that lack a replica in sync.",
        "If it lasts for over a minute, see `cache members`."),
    "raft.leads": ("Consensus groups that this member leads.", NORMAL),
    "raft.replicas": ("Consensus groups with a replica here.", NORMAL),
    "replication.bytes": ("Bytes of keys and values here, backups included.",
        "Set `limits.memory_bytes_max`, or add members."),
    "replication.entries": ("Entries here, backups included.",
        "Give entries a time to live, or the map a limit."),
    "replication.lagging": ("Members of the table that have been silent for a whole lease.",
        "Find the slow member with `cache top`."),
    "replication.partitions_owned": ("Partitions that this member owns.",
        "Others have gone; see `cache members`."),
    "resp.port": ("The Redis port that this process holds, or 0.", NORMAL),
    "rpc.client_bytes": ("Bytes held for the requests and replies of clients.",
        "Look for a client that does not read."),
    "rpc.inbound_connections": ("Open connections from members and clients.",
        "Look for clients that are never closed."),
    "rpc.links": ("Connections to other members.", NORMAL),
    "rpc.tunnels": ("Connections that pass through a third member.",
        "Repair the network between two members."),
    "stores.failing": ("Maps whose queued writes their database has rejected.",
        "Read the store's error in the log."),
    "stores.queued": ("Writes that wait for their store.", "The database is slow or down; check it."),
}
# fmt: on
