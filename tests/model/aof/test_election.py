"""Who becomes master, and whose data may be replaced: a table, and a model of three servers."""

from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.aof import stamp as stamps
from sturdis.model.aof.election import (
    MemberDataState,
    contains_all_writes,
    elect,
    find_foreign_members,
    parse_member_state,
)
from sturdis.model.aof.stamp import PositionStamp
from sturdis.model.render import sentinel_conf
from sturdis.model.render.sentinel_conf import (
    KnownMaster,
    SentinelPeer,
    SentinelSetup,
    parse_known_master,
)
from tests.support import election_table

pytestmark = pytest.mark.pure


@pytest.mark.parametrize("case", election_table.ELECTIONS)
def test_elects_the_most_up_to_date_member(case):
    lines, named, winner = election_table.ELECTIONS[case]
    assert elect([parse_member_state(line) for line in lines], named) == winner


@pytest.mark.parametrize("case", election_table.CONTAINMENT_CASES)
def test_skips_safety_copy_only_if_master_has_all_data(case):
    source, member, is_covered = election_table.CONTAINMENT_CASES[case]
    assert contains_all_writes(source, member) is is_covered


def test_new_master_increases_the_term_despite_a_slow_clock():
    first = stamps.advance(None, "a" * 40, now=1000)
    second = stamps.advance(first, "a" * 40, now=2000)
    third = stamps.advance(second, "b" * 40, now=5)
    assert second.term == 1000
    assert second.sequence == 2
    assert third == PositionStamp(
        term=1001, sequence=3, history=f"{first.lineage}.{'b' * 12}", parent=first.history, branch=2
    )
    assert third.lineage == "a" * 12
    assert stamps.parse(third.code.encode()) == third


@dataclass
class Server:
    """A model: its log has stamps and writes, and the first `base` entries are in its base."""

    log: list = field(default_factory=list)
    base: int = 0
    follows: bool = False
    was_master: bool = False
    hole: int | None = None
    """A write that is missing from the middle of its damaged files."""

    @property
    def writes(self):
        return {entry for entry in self.log if isinstance(entry, int)} - {self.hole}

    @property
    def holding(self):
        marks = [index for index, entry in enumerate(self.log) if isinstance(entry, PositionStamp)]
        if not marks:
            return MemberDataState("empty")
        after = len(self.log) - max(marks[-1] + 1, self.base)
        state = "whole" if self.hole is None else "damaged"
        return MemberDataState(
            state=state,
            stamp=self.log[marks[-1]],
            after=after,
            is_exact=marks[-1] >= self.base,
            written=0,
            was_master=self.was_master,
        )


class Deployment:
    """Three model servers under the real rules; each step asserts what the rules promise."""

    def __init__(self, rng, seen):
        self.dice = rng
        self.seen = seen
        self.servers = [Server(), Server(), Server()]
        self.master = None
        self.named = None
        self.history = 0
        self.clock = 0

    def write(self):
        if self.master:
            self.clock += 1
            self.master.log.append(self.clock)

    def stamp(self):
        if self.master:
            self.clock += 1
            last = self.master.holding.stamp
            self.master.log.append(stamps.advance(last, f"{self.history + 1:012x}", self.clock))

    def replicate(self):
        for server in self.servers:
            if self.master and server.follows:
                server.log = self.master.log[
                    : self.dice.randint(len(server.log), len(self.master.log))
                ]

    def rewrite(self):
        server = self.dice.choice(self.servers)
        if server.follows or server is self.master:
            server.base = len(server.log)

    def freeze_or_kill(self):
        server = self.dice.choice(self.servers)
        server.follows = False
        if server is self.master:
            self.master = None
        return server

    def cut(self):
        server = self.freeze_or_kill()
        del server.log[self.dice.randint(server.base, len(server.log)) :]
        if server.hole not in server.log:
            server.hole = None

    def wipe(self):
        server = self.freeze_or_kill()
        server.log = []
        server.base = 0
        server.hole = None

    def damage(self):
        server = self.freeze_or_kill()
        if server.writes and server.hole is None:
            server.hole = self.dice.choice(sorted(server.writes))

    def fail_over(self):
        """Sentinels promote any replica that runs, however stale."""
        if able := [server for server in self.servers if server.follows]:
            self.promote(self.dice.choice(able))

    def promote(self, chosen):
        for server in self.servers:
            server.follows = False
        self.master, self.named, chosen.was_master = chosen, self.servers.index(chosen), True
        self.history += 1
        self.stamp()

    def rejoin(self):
        server = self.dice.choice(self.servers)
        if self.master is None or server is self.master or server.follows:
            return
        is_covered = contains_all_writes(self.master.holding.stamp, server.holding)
        self.seen["replaced" if is_covered else "kept"] += 1
        assert not is_covered or server.writes <= self.master.writes
        server.log, server.base = list(self.master.log), len(self.master.log)
        server.follows = True
        server.was_master = False
        server.hole = None

    def cold_start(self):
        winner = elect([server.holding for server in self.servers], self.named)
        self.seen["undecided" if winner is None else "elected"] += 1
        intact = [server for server in self.servers if server.holding.state == "whole"]
        if others := find_foreign_members(
            [server.holding for server in self.servers]
        ):  # all was lost once
            assert winner not in others
            return
        if winner is None:
            assert len(intact) < 2
            assert any(server.hole for server in self.servers)
            return
        best = self.servers[winner]
        assert best.hole is None
        for server in intact:
            if len(server.log) > len(best.log) and server.log[: len(best.log)] == best.log:
                # Only writes that a base hides can put another further along the same history.
                assert not server.holding.is_exact
                assert server.holding.stamp == best.holding.stamp
        self.promote(best)


STEPS = {
    Deployment.write: 8,
    Deployment.stamp: 4,
    Deployment.replicate: 8,
    Deployment.rejoin: 8,
    Deployment.rewrite: 1,
    Deployment.freeze_or_kill: 1,
    Deployment.cut: 1,
    Deployment.wipe: 0.3,
    Deployment.damage: 0.3,
    Deployment.fail_over: 1,
    Deployment.cold_start: 2,
}


@pytest.mark.slow
def test_no_fault_sequence_discards_writes_or_elects_a_stale_member():
    seen = Counter()
    for seed in range(1000):
        rng = Random(seed)  # noqa: S311  a seed
        deployment = Deployment(rng, seen)
        for step in rng.choices(list(STEPS), list(STEPS.values()), k=120):
            step(deployment)
    assert min(seen[outcome] for outcome in ("replaced", "kept", "elected", "undecided")) > 100


@pytest.mark.slow
@given(st.from_regex(r"[a-z][a-z0-9-]{0,40}", fullmatch=True), st.integers(1, 65535))
def test_generated_sentinel_conf_points_to_master(name, port):
    me = SentinelPeer(1, "a" * 40)
    peer = SentinelPeer(2, "b" * 40)
    host = "127.0.0.1"
    others = ((host, 3), (host, 4))
    setup = SentinelSetup(
        folder="/data",
        bind=host,
        me=me,
        peers=((host, peer),),
        master_name=name,
        master=(host, port),
        replicas=others,
        password="secret",
    )
    text = sentinel_conf.render_sentinel_conf(setup)
    assert parse_known_master(text, name) == KnownMaster(0, port)
    assert parse_known_master(text, f"{name}x") is None


def test_latest_failover_recorded_by_sentinels_wins():
    earlier = 'sentinel monitor "q-1" 127.0.0.1 7001 2\nsentinel config-epoch "q-1" 9\n'
    later = "sentinel config-epoch q-1 10\nsentinel monitor q-1 127.0.0.1 7002 2\n"
    known = [master for text in (earlier, later) if (master := parse_known_master(text, "q-1"))]
    assert known == [KnownMaster(9, 7001), KnownMaster(10, 7002)]
    assert max(known).port == 7002
