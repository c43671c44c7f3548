"""Plays a transcript on `LeaseState`, `judge` and `Planner`, without a network. There are two partitions.

| instruction | means |
| --- | --- |
| start a b [peers=a,b,c] [source] [quorum=1] | members start without a table |
| restart a [empty] | a new process with that store, or with an empty one |
| round a b [stored=a] | these report to the first. With `stored`, the round ends when those have the table |
| settle a b | rounds and leases until all replicas are in sync |
| wait 1.5 | seconds pass |
| lease a from b c | a requests leases |
| copied a | a's next reports call its joining replicas complete |
| closed a at b, refused a at b | b sees a's connection close in order, or a's port refuse |
| answer a b at c [for 40] | c's source lists these, once or every second |
| forget a at b [keep] | an operator's word |
| resign a, drain a | a wishes to leave |
| expect outcome=… voters=… owners=… | of the last round; see `Stage._facts` |
| expect a serves=0,1 | the partitions that a may serve now, or "-" |
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from cache.cluster.membership.discovery.listing import CONFIRMED, Listing, SourceLog
from cache.cluster.placement.lease_state import LeaseState
from cache.cluster.placement.messages import Commit, Prepare
from cache.cluster.placement.planning import Planner
from cache.cluster.placement.quorum import Refusal, judge
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import NONCE_BITS, MemberEntry
from cache.cluster.placement.timing import Timing

PARTITIONS = 2
FRESH = 10.0


@dataclass
class Member:
    entry: MemberEntry
    lease_state: LeaseState
    peers: tuple
    source: SourceLog | None
    wish: str = "stay"
    has_copied: bool = False
    forgotten: dict = field(default_factory=dict)

    def report(self, message, now):
        name, table = self.entry.address, self.lease_state.effective
        listing = self.source.listing(now) if self.source else Listing()
        caught_up = {}
        for partition in table.owned_by(self.entry.id) if table and self.has_copied else ():
            for joiner in table.assignments[partition].joining:
                caught_up.setdefault(joiner, []).append(partition)
        self.lease_state.note_caught_up(caught_up)
        listing = replace(listing, peers=self.peers, own=(name,))
        entry = replace(self.entry, is_draining=self.wish == "drain")
        return replace(
            self.lease_state.prepare(message, entry, listing, now, now),
            wish=self.wish,
            forgotten=self.forgotten,
            caught_up=caught_up,
        )


class Stage:
    def __init__(self):
        self.members, self.now, self.version, self.starts = {}, 1.0, 0, 0
        self.lets_all_serve, self.failing_since = False, {}
        self.verdict = self.plan = None

    def play(self, text):
        for number, line in enumerate(text.splitlines(), 1):
            if words := line.partition("#")[0].split():
                options = dict(word.split("=") for word in words if "=" in word)
                try:
                    assert hasattr(self, f"do_{words[0]}"), f"no instruction {words[0]}"
                    names = [word for word in words[1:] if "=" not in word]
                    getattr(self, f"do_{words[0]}")(*names, **options)
                except AssertionError as error:
                    raise AssertionError(f"line {number}: {line}: {error}") from None

    def _process(self, name, store=None, stored=None, promised=0):
        self.starts += 1
        self.failing_since.pop(name, None)
        member = f"{name}#{self.starts}"
        entry = MemberEntry(member, store or f"store-{self.starts}", name, is_kept=True)
        return entry, LeaseState(member, stored, promised, Timing())

    def do_start(self, *words, peers="", quorum=None):
        self.lets_all_serve |= quorum == "1"
        for name in (word for word in words if word != "source"):
            source = SourceLog(FRESH, CONFIRMED) if "source" in words else None
            listed = tuple(filter(None, peers.split(",")))
            self.members[name] = Member(*self._process(name), listed, source)

    def do_restart(self, name, *words, peers=None):
        old = self.members[name]
        lease_state = old.lease_state
        kept = (
            old.entry.store,
            lease_state.stored and (lease_state.stored, lease_state.is_effective),
        )
        process = self._process(
            name, *(() if "empty" in words else (*kept, lease_state.promised[0]))
        )
        listed = tuple(peers.split(",")) if peers else old.peers
        self.members[name] = Member(*process, listed, old.source and SourceLog(FRESH, CONFIRMED))

    def do_round(self, *names, stored=None):
        members, self.version = [self.members[name] for name in names], self.version + 1
        me = members[0].entry.id
        survey = Survey(
            reports={
                one.entry.id: one.report(Prepare(self.version, me, 0), self.now) for one in members
            },
            waited=self.now - self.failing_since.setdefault(names[0], self.now),
            lets_all_serve=self.lets_all_serve,
        )
        self.verdict, self.plan = judge(survey), None
        if isinstance(self.verdict, Refusal):
            for one in members:
                assert one.lease_state.commit(Commit(self.version, me, 0, self.verdict.reason))
            return
        del self.failing_since[names[0]]
        table_id = self.version << NONCE_BITS
        self.plan = plan = Planner(me, PARTITIONS).plan(self.verdict, survey, table_id, self.now)
        for name in stored.split(",") if stored else names:
            assert plan.table.id != table_id or self.members[name].lease_state.accept(plan.table)
        if stored is None:
            self.now += Timing().lease * plan.must_wait
            for one in members:
                assert one.lease_state.commit(Commit(self.version, me, plan.table.id))
                one.forgotten, one.has_copied = {}, False

    def do_settle(self, *names):
        for _ in range(4):
            self.do_copied(*names)
            self.do_round(*names)
        for name in names:
            self.do_lease(name, "from", *(one for one in names if one != name))

    def do_wait(self, seconds):
        self.now += float(seconds)

    def do_lease(self, name, _, *grantors):
        member = self.members[name]
        for other in (self.members[one] for one in grantors):
            if other.lease_state.grants(member.entry.id, member.lease_state.effective.version):
                member.lease_state.take_lease(other.entry.id, self.now, Timing().lease)

    def do_copied(self, *names):
        for name in names:
            self.members[name].has_copied = True

    def do_closed(self, name, _, witness):
        self.members[witness].lease_state.note_close(name, self.now)

    def do_refused(self, name, _, witness):
        self.members[witness].lease_state.note_refusal(name, self.now)

    def do_answer(self, *words):
        seconds = int(words[-1]) if "for" in words else 0
        listed, asking = words[: words.index("at")], words[words.index("at") + 1 :]
        for second in range(seconds + 1):
            self.now += bool(second)
            for name in asking[: -2 if seconds else None]:
                self.members[name].source.note_answer(listed, self.now, self.now)

    def do_forget(self, name, _, at, *words):
        self.members[at].forgotten[name] = "keep" in words

    def do_resign(self, name):
        self.members[name].wish = "resign"

    def do_drain(self, name):
        self.members[name].wish = "drain"

    def do_expect(self, name=None, **expected):
        if name is None:
            facts = self._facts()
        else:
            until = self.members[name].lease_state.serves_until
            served = (str(one) for one in range(PARTITIONS) if until(one) > self.now)
            facts = {"serves": ",".join(served) or "-"}
        assert {key: facts.get(key) for key in expected} == expected, facts

    def _facts(self):
        """Return what the last round has done. An absent voter has a question mark."""
        verdict = self.verdict
        if isinstance(verdict, Refusal):
            awaited = verdict.reason.removeprefix("waiting for ").split(", w")[0].split(" (")[0]
            return {"outcome": "refused", "awaits": awaited.replace(", ", ",").replace(" ", "-")}
        table = self.plan.table
        outcome = "empty" if verdict.base is None else "fork" if verdict.is_fork else "goes-on"
        return {
            "outcome": outcome,
            "voters": ",".join(one.addresses[0] + "?" * (not one.member) for one in table.voters),
            "owners": ",".join(row.owner[0] if row.owner else "-" for row in table.assignments),
            "replicas": ",".join(
                "".join(one[0] for one in row.replicas) for row in table.assignments
            ),
            "heals": ",".join(
                "".join(one.source[0] for one in row.healing) or "-" for row in table.assignments
            ),
            "waits": "yes" if self.plan.must_wait else "no",
        }
