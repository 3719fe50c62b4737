"""The repair checker detects bad repairs, and each kind of damage matches its name."""

import functools
import random
import shutil

import pytest

from sturdis.errors import DataError
from sturdis.model.aof.guard import AOF_DIRNAME, MANIFEST_FILENAME
from sturdis.model.aof.scan import TailKind, scan
from tests import matrix
from tests.data.repair import damage, fixing, orders, running, serving, table
from tests.data.repair.judge import UNDETECTABLE_VIOLATIONS, Case, evaluate_case
from tests.data.repair.units import units

SEED = 7
ROW = matrix.ROWS[0]

pytestmark = pytest.mark.tier(ROW.tier)


@pytest.fixture(scope="module")
def source_folders():
    """Give folders that the oldest server wrote."""
    return running.generate_sources(ROW.server, SEED, ("aof-1", "rdb-3"))


@pytest.mark.slow
def test_sample_has_all_job_states_in_several_queues_and_files(source_folders):
    original = source_folders["rdb-3"]
    states = serving.count_states(original.held)
    assert set(states) == {*serving.LISTS, *serving.SETS} - {"paused"}
    assert {queue for queue, _job_id in original.held.jobs} == set(orders.QUEUES)
    assert len(original.increments) == 3
    assert all(len(job.states) == 1 for job in original.held.jobs.values())
    assert not original.held.ghosts
    assert not original.held.strays


def test_unit_boundaries_match_the_scanner(source_folders):
    original = source_folders["aof-1"].files[source_folders["aof-1"].increments[0]]
    all_ = list(units(original))
    assert all_[0].start == 0
    assert all_[-1].end == len(original)
    for sample in random.Random(SEED).sample(all_, 30):  # noqa: S311  nothing secret
        assert scan([original[: sample.end]]).tail is TailKind.NONE
        assert scan([original[: sample.end - 1]]).safe_end == sample.start


@pytest.mark.slow
@pytest.mark.parametrize("kind", damage.KINDS)
def test_case_is_seeded_by_its_name_and_damages_the_stated_file(source_folders, kind):
    shape = "rdb-3" if kind == "earlier-cut" else "aof-1"
    original = source_folders[shape]
    for number in range(20):
        draws = (random.Random(f"{kind}{number}") for _ in range(2))  # noqa: S311  not secret
        first, second = (damage.damage(original, kind, rng) for rng in draws)
        assert first == second
        if kind in damage.COPY_KINDS or (kind in damage.SPECIAL_SHAPES and not first.marks):
            assert first.files != original.files
            continue
        changed = {
            name for name in original.files if first.files.get(name, b"-") != original.files[name]
        } - {MANIFEST_FILENAME}
        assert changed <= {mark.file for mark in first.marks}
        assert changed or kind.startswith(("manifest", "nul", "swapped"))
        for mark in first.marks:
            assert 0 <= mark.start <= mark.end <= len(original.files[mark.file])


def nothing(_data, _server):
    """Leave the folder as it is."""


def emptying(data, _server):
    shutil.rmtree(data / AOF_DIRNAME)


def refusing(_data, _server):
    raise DataError("data.corrupt", "no", why="no", do="no")


def fixing_alone(data, server):
    for path in sorted((data / AOF_DIRNAME).glob("*.incr.aof")):
        fixing.fix(server, path)


def make_appending_repair(*args: str):
    """Give a repair that only appends one command to what --fix leaves."""

    def mend(data, server):
        fixing_alone(data, server)
        (path,) = (data / AOF_DIRNAME).glob("*.incr.aof")
        text = "".join(f"${len(word)}\r\n{word}\r\n" for word in args)
        select = "*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"
        path.write_bytes(path.read_bytes() + f"{select}*{len(args)}\r\n{text}".encode())

    return mend


def evaluate_repair(folders, tmp_path, mend, kind="byte", number=1):
    case = Case(SEED, kind, number)
    return evaluate_case(case, folders[case.shape], tmp_path, mend)


def test_detects_repair_that_keeps_less_than_fix(source_folders, tmp_path):
    for mend in (emptying, refusing):
        outcome = evaluate_repair(source_folders, tmp_path, mend)
        assert len(outcome.by_fix) > len(outcome.by_repair) == 0
        assert outcome.broken[0].startswith("fewer: 0 jobs")


@pytest.mark.slow
def test_detects_repair_that_only_truncates(source_folders, tmp_path):
    outcomes = [
        evaluate_repair(source_folders, tmp_path, fixing_alone, number=number)
        for number in (1, 6, 11)
    ]
    assert any(outcome.more_is_due for outcome in outcomes)
    for outcome in outcomes:
        assert outcome.by_fix == outcome.by_repair
        more = [rule for rule in outcome.broken if rule.startswith("no more")]
        assert bool(more) == outcome.more_is_due


def test_detects_unloadable_result(source_folders, tmp_path):
    outcome = evaluate_repair(source_folders, tmp_path, nothing, kind="base-lost")
    assert any(rule.startswith("does not load: ") for rule in outcome.broken)


@pytest.mark.slow
def test_detects_double_state_dangling_id_and_stray_key(source_folders, tmp_path):
    original = source_folders["aof-1"]
    queue, job_id = next(
        key
        for key, job in original.held.jobs.items()
        if job.states == ("completed",) and job.uuid.encode() in original.files[original.base]
    )
    judged = functools.partial(evaluate_repair, source_folders, tmp_path, kind="bit")
    twice = judged(make_appending_repair("LPUSH", f"bull:{queue}:wait", job_id))
    assert any(rule.startswith(f"two states: {queue}:{job_id}") for rule in twice.broken)
    ghost = judged(make_appending_repair("LPUSH", f"bull:{queue}:wait", "none"))
    assert any(rule.startswith(f"ghost: {queue}:none") for rule in ghost.broken)
    stray = judged(make_appending_repair("SET", "page:1", "x"))
    assert any(rule.startswith("strays: 1") for rule in stray.broken)


def test_detects_id_reuse(source_folders, tmp_path):
    outcome = evaluate_repair(
        source_folders, tmp_path, make_appending_repair("SET", "bull:mails:id", "3"), kind="bit"
    )
    assert any(rule.startswith("id: mails gave 4 again") for rule in outcome.broken)


@pytest.mark.slow
def test_undetectable_damage_is_counted_separately(source_folders, tmp_path):
    outcomes = [
        evaluate_repair(
            folders=source_folders, tmp_path=tmp_path, mend=nothing, kind="skipped", number=number
        )
        for number in range(1, 60, 5)
    ]
    limits = [outcome for outcome in outcomes if outcome.limits]
    assert limits
    assert all(
        rule.startswith(("ghost", "id", *UNDETECTABLE_VIOLATIONS))
        for outcome in limits
        for rule in outcome.limits
    )
    assert any(rule.startswith("two states") for outcome in outcomes for rule in outcome.broken)
    (line,) = table.summarize_by_kind("redis 7.0.15", outcomes)
    assert line.limits == len(limits)


@pytest.mark.slow
def test_sums_outcomes_by_damage_kind(source_folders, tmp_path):
    outcomes = [
        evaluate_repair(source_folders, tmp_path, mend) for mend in (fixing_alone, emptying)
    ]
    (line,) = table.summarize_by_kind("redis 7.0.15", outcomes)
    assert line.kind == "byte"
    assert line.cases == 2
    assert line.fewer == 1
    assert line.fix == sum(len(outcome.by_fix) for outcome in outcomes)
    assert line.acknowledged == 2 * len(source_folders["aof-1"].held.jobs)
    assert table.decode(table.encode(line) * 2) == [line]
    assert table.summary([line]).startswith("2 cases, ")
    assert table.describe_record([line]).startswith("2 cases of each kind on redis 7.0.15 (`make ")
    assert table.format_kind_table([line, line])[-1].startswith("| byte | 4 | ")
    assert table.format_page_summary([line])[-2].startswith("| redis 7.0.15 | 2 | ")
