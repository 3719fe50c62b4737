import pytest
from msgspec.structs import replace

from sturdis.health.verify import checks
from sturdis.model.facts import ReplicaView, SentinelFacts, SentinelView
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.support.healthy_facts import HEALTHY

pytestmark = pytest.mark.pure

VIEWS = tuple(SentinelView(f"redis://s{n}:1", "", "m:1", "OK 3 usable Sentinels") for n in "abc")
WELL = SentinelFacts("q", VIEWS, (ReplicaView("redis://r:1"), ReplicaView("redis://r:2")))
SILENT = replace(VIEWS[0], problem="no reply in time", master="", agreement="")
ALONE = replace(VIEWS[0], agreement="NOQUORUM 1 usable Sentinels")
AWAY = ReplicaView("redis://r:1", "it is down")


def with_votes_needed(*votes):
    views = (replace(view, votes_needed=needed) for view, needed in zip(VIEWS, votes, strict=True))
    return replace(WELL, sentinels=tuple(views))


@pytest.mark.parametrize(
    ("seen", "check", "verdict", "evidence"),
    [
        (WELL, "sentinel.master", Verdict.PASS, "q is m:1"),
        (WELL, "sentinel.quorum", Verdict.PASS, "3 of 3"),
        (WELL, "sentinel.replicas", Verdict.PASS, "2 of 2"),
        (
            replace(WELL, sentinels=(replace(VIEWS[0], master="n:1"), *VIEWS[1:])),
            "sentinel.master",
            Verdict.FAIL,
            "redis://sa:1 reports n:1",
        ),
        (replace(WELL, sentinels=(SILENT,) * 3), "sentinel.master", Verdict.UNKNOWN, "no sentinel"),
        (
            replace(WELL, sentinels=(SILENT, *VIEWS[1:])),
            "sentinel.quorum",
            Verdict.WARN,
            "redis://sa:1: no reply in time",
        ),
        (
            replace(WELL, sentinels=(SILENT, *VIEWS[1:])),
            "sentinel.master",
            Verdict.UNKNOWN,
            "No answer from redis://sa:1",
        ),
        (SentinelFacts("q", (SILENT,), ()), "sentinel.replicas", Verdict.UNKNOWN, "no sentinel"),
        (replace(WELL, sentinels=(ALONE,)), "sentinel.quorum", Verdict.FAIL, "0 of 1"),
        (replace(WELL, sentinels=VIEWS[:2]), "sentinel.quorum", Verdict.WARN, "2 of 2"),
        (with_votes_needed(2, 2, 3), "sentinel.quorum", Verdict.PASS, "3 of 3"),
        (with_votes_needed(2, 3, 3), "sentinel.quorum", Verdict.WARN, "a failover needs 3"),
        (
            replace(WELL, sentinels=(replace(VIEWS[0], down_after=2_000_000_000), *VIEWS[1:])),
            "sentinel.quorum",
            Verdict.WARN,
            "failover is suspended on redis://sa:1",
        ),
        (replace(WELL, replicas=(AWAY,)), "sentinel.replicas", Verdict.FAIL, "0 of 1"),
        (replace(WELL, replicas=()), "sentinel.replicas", Verdict.FAIL, "0 of 0"),
    ],
)
def test_evaluates_sentinel_replies(seen, check, verdict, evidence):
    findings = checks.check(Spec(), replace(HEALTHY, sentinels=seen)).findings
    (result,) = (finding for finding in findings if finding.check == check)
    assert result.verdict == verdict, result.seen
    assert evidence in result.seen, result.seen


@pytest.mark.parametrize(("closed", "verdict"), [(True, Verdict.PASS), (False, Verdict.WARN)])
def test_checks_that_sentinel_members_have_a_password(closed, verdict):
    facts = replace(HEALTHY, sentinels=WELL, password_required=closed)
    assert {result.check: result.verdict for result in checks.check(Spec(), facts).findings}[
        "sentinel.password"
    ] is verdict
