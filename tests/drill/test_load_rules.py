"""Generated load depends on the seed, and errors are classified by their first word."""

from collections import Counter

import msgspec
import pytest

from sturdis.drill.load import plan as load_plan
from sturdis.drill.load.plan import JobKind, LoadPlan
from sturdis.model.address import Address

pytestmark = pytest.mark.pure

PLAN = LoadPlan("python", "/log", Address("127.0.0.1", 1, password="secret"), ("one", "two"))


def generate_orders(plan: LoadPlan) -> list[load_plan.PlannedJob]:
    return [load_plan.generate_job(plan, number) for number in range(500)]


def test_seed_determines_the_order():
    assert generate_orders(PLAN) == generate_orders(PLAN)
    assert generate_orders(PLAN) != generate_orders(msgspec.structs.replace(PLAN, seed=1))


def test_kinds_and_queues_are_evenly_distributed():
    kinds = Counter(order.kind for order in generate_orders(PLAN))
    assert set(kinds) == set(JobKind)
    assert min(kinds.values()) > 70  # of 100 expected
    assert min(Counter(order.queue for order in generate_orders(PLAN)).values()) > 200


def test_excluded_kind_is_never_generated():
    plan = msgspec.structs.replace(PLAN, mix=(JobKind.PLAIN, JobKind.PLAIN, JobKind.FLOW))
    kinds = Counter(order.kind for order in generate_orders(plan))
    assert set(kinds) == {JobKind.PLAIN, JobKind.FLOW}
    assert kinds[JobKind.PLAIN] > kinds[JobKind.FLOW]


def test_plan_round_trips_and_hides_its_password():
    sent = msgspec.json.encode(PLAN)
    assert msgspec.json.decode(sent, type=LoadPlan) == PLAN
    assert "secret" not in repr(PLAN)


def test_each_job_kind_has_its_options():
    for order in generate_orders(PLAN):
        assert (order.delay > 0) == (order.kind is JobKind.DELAYED)
        assert (order.priority > 0) == (order.kind is JobKind.PRIORITISED)
        assert (order.failures > 0) == (order.kind is JobKind.RETRIED)
        assert order.delay <= PLAN.longest_delay
        assert order.failures <= PLAN.most_failures


@pytest.mark.parametrize(
    ("reason", "definite"),
    [
        ("OOM command not allowed when used memory > 'maxmemory'.", True),
        ("READONLY You can't write against a read only replica.", True),
        ("NOREPLICAS Not enough good replicas to write.", True),
        ("MISCONF Errors writing to the AOF file: No space left on device", True),
        ("Connection closed by server.", False),
        ("NOSCRIPT No matching script.", False),
        ("EXECABORT Transaction discarded because of previous errors.", False),
        ("", False),
    ],
)
def test_add_counts_as_rejected_only_if_first_write_fails(reason, definite):
    assert load_plan.is_definite_rejection(reason) is definite
