"""Fair shares: how many replicas each member should hold. Pure, exact arithmetic.

Members run on hosts, and hosts are in zones. A share follows the weight, as far as placement allows. A member
holds a partition at most once. A zone (host) holds at most one of its replicas if there are enough zones
(hosts) for all of them, and at least one otherwise. Water-filling finds the weighted split within these
bounds, level by level.

Whole replicas can meet these shares to within one replica per member. Proof: giving each member the fraction
share/P of every partition satisfies all bounds, the bounds are nested, and a flow with nested integer bounds
has an integer solution.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from fractions import Fraction


def water_fill(
    total: Fraction, weights: Sequence[int], lows: Sequence[int], highs: Sequence[int]
) -> list[Fraction]:
    """Split `total` in proportion to `weights`, each part kept within its low and high.

    Returns the parts min(max(level * weight, low), high) for the one level where they add up to `total`,
    which must lie between the sum of the lows and the sum of the highs.
    """
    assert sum(lows) <= total <= sum(highs), "the bounds leave no split"
    if len(weights) == 1:
        return [total]
    bounds = list(zip(weights, lows, highs, strict=True))
    counts = Counter(bounds)  # Most members are alike, and fractions are slow.

    def parts(level: Fraction) -> dict[tuple[int, int, int], Fraction]:
        return {
            (w, low, high): min(max(level * w, Fraction(low)), Fraction(high))
            for w, low, high in counts
        }

    def filled(level: Fraction) -> Fraction:
        return Fraction(sum(counts[one] * part for one, part in parts(level).items()))

    levels = sorted({Fraction(bound, w) for w, low, high in counts for bound in (low, high)})
    level = levels[bisect_right(levels, total, key=filled) - 1]
    # Between two levels the sum grows by the weights that are not at a bound.
    if rest := total - filled(level):
        level += rest / sum(
            w * count for (w, low, high), count in counts.items() if low <= level * w < high
        )
    return list(map(parts(level).__getitem__, bounds))


def replica_shares(
    weights: Sequence[int], zones: Sequence[int], hosts: Sequence[int], replica_count: int
) -> list[Fraction]:
    """Return the fraction of all partitions that each member should hold: above 0, and at most 1.

    Args:
        weights: the weight of each member, above 0.
        zones: number of each member's zone.
        hosts: number of each member's host; a host lies in one zone.
        replica_count: replicas of a partition, at most the number of members.
    """
    by_host = _group(range(len(weights)), hosts)
    by_zone = _group(list(by_host), {host: zones[group[0]] for host, group in by_host.items()})
    crowded = replica_count >= len(by_host)  # Every host holds every partition.
    low = {host: int(crowded) for host in by_host}
    high = {
        host: 1 if replica_count <= len(by_host) else len(group) for host, group in by_host.items()
    }
    weight = {host: sum(weights[member] for member in group) for host, group in by_host.items()}
    zone_shares = water_fill(
        Fraction(replica_count),
        [sum(weight[host] for host in group) for group in by_zone.values()],
        [
            max(int(replica_count >= len(by_zone)), sum(low[host] for host in group))
            for group in by_zone.values()
        ],
        [
            1 if replica_count <= len(by_zone) else sum(high[host] for host in group)
            for group in by_zone.values()
        ],
    )
    shares = [Fraction(0)] * len(weights)
    for zone_share, zone_hosts in zip(zone_shares, by_zone.values(), strict=True):
        columns = [[column[host] for host in zone_hosts] for column in (weight, low, high)]
        host_shares = water_fill(zone_share, *columns)
        for host_share, host in zip(host_shares, zone_hosts, strict=True):
            group = by_host[host]
            ones = [1] * len(group)
            parts = water_fill(host_share, [weights[m] for m in group], [0] * len(group), ones)
            for member, part in zip(group, parts, strict=True):
                shares[member] = part
    return shares


def _group(items: Sequence[int], key: Sequence[int] | dict[int, int]) -> dict[int, list[int]]:
    groups: dict[int, list[int]] = {}
    for item in items:
        groups.setdefault(key[item], []).append(item)
    return groups
