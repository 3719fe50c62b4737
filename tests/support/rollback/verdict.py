"""Judges a trial.

A: After the crash, each item equals the reference, or the status names it.
B: After the printed commands, each item equals the reference, and the status passes.
In both, what the application changed after the restart takes the place of the reference.
"""

import json
from collections import Counter, defaultdict
from itertools import pairwise
from typing import NamedTuple

from sturdis.data.restore.outdated.sources import BULL_PAUSE_LIMIT, EXPORT_MODE_LIMIT
from tests.support.rollback import trial
from tests.support.rollback.state import Item, strip_rename

FIELDS_WITHOUT_EVENT = {"update": "data", "updateData": "data", "changePriority": "priority"}

DOCUMENTED_KINDS = ("finished", "removed", "replaced")
"""In export mode, an edit without an event does not protect such a job. See docs/restore.md."""

NO_ITEM = Item("", "", "")


class Violation(NamedTuple):
    title: str
    item: Item = NO_ITEM
    details: str = ""


class Verdict:
    def __init__(self, observations):
        self.violations = [
            Violation("B: a printed command fails", details=text)
            for text in observations.failed_commands
        ]
        self.figures = Counter()
        self._observations = observations
        self._groups = defaultdict(set)
        later_states = (checkpoint.state for checkpoint in observations.checkpoints.values())
        for state in (observations.reference, *observations.restarted, *later_states):
            for item, groups in state.groups.items():
                self._groups[item] |= groups
        self._changed = {
            item for pair in pairwise(observations.restarted) for item in _list_unequal(*pair)
        }
        self._later_methods = defaultdict(set)
        for prefix, calls in observations.calls.items():
            for call in calls:
                if call["step"] >= trial.STEPS and call["id"] and call["method"] != "log":
                    self._later_methods[_get_job(prefix, call)].add(call["method"])
        # An attempt that fails can leave a job as it was.
        self._changed |= {
            job for job, names in self._later_methods.items() if "moveToActive" in names
        }
        self._changed -= {*self._iter_outdated_runs()}
        self._changed_groups = {group for item in self._changed for group in self._groups[item]}
        self._expected = self._build_expected()
        self._check_items("A", observations.checkpoints["reported"])
        self._check_items("B", observations.checkpoints["corrected"])
        self._check_end()
        self._count()

    def _iter_outdated_runs(self):
        """Yield each outdated scheduler that a worker has merely advanced, and its next job."""
        snapshot, *_steps, latest = (state.values for state in self._observations.restarted)
        for item in self._changed:
            if _list_unequal_fields(snapshot.get(item), latest.get(item)) != {"next"}:
                continue
            reference = self._observations.reference.values.get(item)
            if _list_unequal_fields(reference, snapshot.get(item)) - {"next"}:
                yield item
                next_job = (*item[:2], "job", f"repeat:{item.id}:{latest[item]['next']}")
                yield from (job for job in self._changed if job[:4] == next_job)

    def _build_expected(self):
        snapshot = self._observations.restarted[0].values
        latest = self._observations.restarted[-1].values
        expected = dict(self._observations.reference.values)
        # A job that the application adds again supersedes the lost job with the same custom ID,
        # deduplication ID or scheduler.
        taken = {
            group
            for item in self._changed
            if item.kind == "scheduler" or (item.kind == "job" and item not in snapshot)
            for group in self._groups[item]
            if not group.startswith("flow")
        }
        # Cancelling a custom ID cancels whichever job has it.
        taken |= {
            f"id {job.key}" for job, names in self._later_methods.items() if "remove" in names
        }
        next_times = {
            (*item[:2], str(value["next"])) for item, value in expected.items() if "next" in value
        }
        for item, value in self._observations.reference.values.items():
            kinds = {group.split()[0] for group in self._groups[item] & taken}
            is_next = "scheduler" in kinds and (*item[:2], item.id.rpartition(":")[2]) in next_times
            is_owner = "deduplication" in kinds and value.get("deduplicates", True)
            if item not in snapshot and ("id" in kinds or is_next or is_owner):
                del expected[item]
        return expected | {item: latest.get(item) for item in self._changed}

    def _check_items(self, name, checkpoint):
        values = checkpoint.state.values
        known_damage = self._observations.reference.damage | self._observations.restarted[-1].damage
        for item, damage in sorted(checkpoint.state.damage - known_damage):
            self.violations.append(Violation(f"{name}: a {item.kind} {damage}", item))
        for item in sorted({*self._expected, *values}):
            expected = self._expected.get(item)
            actual = values.get(item)
            if expected == actual:
                continue
            if item.id.startswith("repeat:") and _find_run(item, self._expected) == _find_run(
                item, values
            ):
                continue
            if figure := self._explain(name, item, checkpoint):
                self.figures[f"{name}: {figure}"] += 1
                continue
            traits = sorted({group.split()[0] for group in self._groups[item]} - {"id", item.kind})
            traits += ["changed after the restart"] * (item in self._changed)
            subject = ", ".join((item.kind, *traits))
            title = f"{name}: {subject}: {_describe_difference(expected, actual)}"
            self.violations.append(Violation(title, item))

    def _explain(self, name, item, checkpoint):
        """Return the figure that a difference counts in, or nothing if it is a violation."""
        expected = self._expected.get(item)
        actual = checkpoint.state.values.get(item)
        fields = _list_unequal_fields(expected, actual)
        states = {_get_state(expected), _get_state(actual)}
        named = self._find_differences(item, checkpoint.status)
        if item in self._changed:
            return self._explain_later_change(name, item, checkpoint)
        if states <= {"completed", "absent"}:
            return "completed jobs whose history differs"
        if states == {"active", "waiting"}:
            fields -= {"state"}
            if not fields:
                return f"{_get_state(expected)} jobs that are {_get_state(actual)}"
        if "awaited" in fields and expected and actual:
            # A child that differs is judged itself, and its parent only has to agree with it.
            children = {*expected["awaited"]} ^ {*actual["awaited"]}
            children -= {
                f"{difference['prefix']}:{difference['queue']}:{difference['id']}"
                for difference in trial.list_differences(checkpoint.status)
            }
            if all(self._has_other_state(child, checkpoint.state) for child in children):
                fields -= {"awaited"}
            if not fields:
                return "parents of a child that differs"
        if name == "A" and not actual and "failed" in states:
            return "failed jobs that are missing"
        if name == "A" and named:
            return "differences that are named"
        if name == "A" and _has_loss(item, checkpoint.status):
            return "differences in a queue with an open loss"
        return self._explain_conflict(item, checkpoint) or self._explain_unknown(
            item, fields, actual
        )

    def _explain_conflict(self, item, checkpoint):
        """Return why the status names a difference, but cannot correct it."""
        named = self._find_differences(item, checkpoint.status)
        is_running = any(trial.is_running(difference, checkpoint.state) for difference in named)
        if is_running and (item.kind == "held" or self._groups[item] & self._changed_groups):
            return "named jobs whose older version is running"
        if self._is_held_again(item, checkpoint):
            return "items of a named job that holds its successor again"
        if any(not difference["command"] for difference in named):
            if any(group.startswith("flow") for group in self._groups[item]):
                return "flow jobs that are named without a command"
            if self._groups[item] & self._changed_groups or self._is_added_again(item):
                return "named conflicts with a change after the restart"
        return ""

    def _is_added_again(self, item):
        return any(
            (call["method"], call["queue"], str(call.get("result"))) == ("add", item.queue, item.id)
            for call in self._observations.calls[item.prefix]
            if call["step"] >= trial.STEPS
        )

    def _is_held_again(self, item, checkpoint):
        """Return whether a released job is back behind its predecessor, which has no command."""
        held = Item(*item[:2], "held", "held")
        value = checkpoint.state.values.get(held)
        if not value or not self._groups[item] & self._groups[held]:
            return False
        if all(
            difference["command"] for difference in self._find_differences(held, checkpoint.status)
        ):
            return False
        expected = self._expected.get(item)
        is_owner = checkpoint.state.values.get(item, {}).get("deduplicates")
        is_released = expected and expected["data"]["step"] == value["data"]["step"]
        return is_owner or is_released or (item == held and not expected)

    def _explain_later_change(self, name, item, checkpoint):
        expected = self._expected.get(item)
        actual = checkpoint.state.values.get(item)
        fields = _list_unequal_fields(expected, actual)
        if name == "B" and self._is_undated(item, fields):
            return "unknown: changes without an event that a manual correction has reverted"
        if not actual and self._has_run_in_place_of_successor(item, checkpoint.state):
            return "outdated jobs that ran, and were then replaced"
        if figure := self._explain_merge(name, item, checkpoint):
            return figure
        if not expected:
            return self._explain_unknown(item, fields, actual)
        # A parent also waits for its restored children.
        is_kept = fields == {"awaited"} and {*expected["awaited"]} < {*actual["awaited"]}
        return "parents with both new and restored children" if is_kept else ""

    def _explain_merge(self, name, item, checkpoint):
        """Explain an item that has both a lost change and a later one."""
        observations = self._observations
        expected = self._expected.get(item)
        actual = checkpoint.state.values.get(item)
        reference = observations.reference.values.get(item)
        entries = observations.checkpoints["reported"].status["outdated"]
        unknown = " ".join(entry["unknown"] for entry in entries)
        if name == "A" and not expected and self._find_differences(item, checkpoint.status):
            return "differences that are named"
        if _list_unequal_fields(expected, actual) == {"deduplicates"}:
            return self._explain_conflict(item, checkpoint)
        if item.kind == "pause" and actual == reference and BULL_PAUSE_LIMIT in unknown:
            return "unknown: pauses in Bull"
        methods = self._later_methods[item]
        is_silent = methods and methods <= {*FIELDS_WITHOUT_EVENT} and EXPORT_MODE_LIMIT in unknown
        if is_silent and not actual and self._has_successor(item, checkpoint.state):
            return "unknown: changes without an event to a job that was then replaced"
        is_waiting = _get_state(reference) == "waiting-children" and expected
        if is_waiting and actual == reference | {"data": expected["data"]}:
            return "parents that wait for their restored children again"
        return ""

    def _has_run_in_place_of_successor(self, item, state):
        """Return whether a job has only been run, and its newer version is now back."""
        methods = self._later_methods[item] - {"promote"}
        has_only_run = methods and all(method.startswith("moveTo") for method in methods)
        return has_only_run and self._has_successor(item, state)

    def _has_successor(self, item, state):
        observations = self._observations
        is_outdated = (
            item in observations.restarted[0].values and item not in observations.reference.values
        )
        restored = observations.reference.values.keys() & state.values.keys()
        has_successor = any(self._groups[item] & self._groups[other] for other in restored)
        return is_outdated and has_successor

    def _has_other_state(self, key, state):
        return any(
            _get_state(self._observations.reference.values.get(item))
            != _get_state(state.values.get(item))
            for item in self._groups
            if item.key == key
        )

    def _is_undated(self, item, fields):
        """Return whether export mode has warned that it cannot tell which version is newer."""
        scenario = self._observations.scenario
        silent = {"concurrency"}
        traceless = {*FIELDS_WITHOUT_EVENT}
        if scenario.package != "bullmq":
            silent.add("is_paused")
            traceless |= {"promote", "retry"}
        named = self._find_differences(item, self._observations.checkpoints["reported"].status)
        has_warned = any(
            not difference["is_certain"] or difference["kind"] in DOCUMENTED_KINDS
            for difference in named
        )
        methods = self._later_methods[item]
        is_silent = methods <= traceless if methods else fields <= silent
        return scenario.mode == "exports" and is_silent and has_warned

    def _explain_unknown(self, item, fields, actual):
        """Return why export mode cannot know of a difference, if the status admits that."""
        scenario = self._observations.scenario
        entries = self._observations.checkpoints["reported"].status["outdated"]
        if scenario.mode != "exports" or not any(entry["unknown"] for entry in entries):
            return ""
        silent = set()
        is_removed = False
        for call in self._observations.calls[item.prefix]:
            method = call["method"]
            if call["step"] < trial.STEPS:  # key tracking shows the changes before the restart
                continue
            if method == "removeRepeatableByKey":
                group = f"scheduler {item.prefix}:{call['queue']}:{call['args'][0]}"
                is_removed |= group in self._groups[item]
            elif method == "remove":
                is_removed |= _get_job(item.prefix, call).key == item.key
            # The change log does not read a job that becomes active.
            elif _get_job(item.prefix, call) == item and method not in ("log", "moveToActive"):
                # Nothing is subscribed to Bull's events right after the restart.
                is_removed = True
                field = FIELDS_WITHOUT_EVENT.get(method)
                silent = silent | {field} if field else set()
        if scenario.package != "bullmq" and is_removed and not self._expected.get(item):
            return "unknown: removals in Bull"
        # Not knowing of a change is no reason to undo it.
        lost = _list_unequal_fields(
            self._observations.restarted[0].values.get(item), self._expected.get(item)
        )
        return "unknown: changes without an event" if actual and fields <= silent & lost else ""

    def _find_differences(self, item, status):
        return [
            difference
            for difference in trial.list_differences(status)
            if (difference["prefix"], difference["queue"]) == item[:2]
            and self._is_named(item, difference)
        ]

    def _is_named(self, item, difference):
        kind = difference["kind"]
        if kind == "scheduler":
            return f"scheduler {item.prefix}:{item.queue}:{difference['id']}" in self._groups[item]
        if kind in ("pause", "settings", "held"):
            return kind == item.kind
        ids = {strip_rename(difference[name] or "") for name in ("id", "new_id")}
        if item.kind == "held":  # it is part of the job that holds it
            owners = (
                other for other, groups in self._groups.items() if groups & self._groups[item]
            )
            return any(owner.id in ids for owner in owners)
        return item.kind == "job" and item.id in ids

    def _check_end(self):
        checkpoints = self._observations.checkpoints
        reported_ids = {loss["id"] for loss in checkpoints["reported"].status["open_losses"]}
        for difference in trial.list_differences(checkpoints["corrected"].status):
            if trial.is_correctable(difference, checkpoints["corrected"].state):
                title = f"B: still listed as {difference['kind']} after its command"
                self.violations.append(Violation(title, details=json.dumps(difference)))
        for name in ("acknowledged", "restarted"):
            status, state = checkpoints[name]
            for problem in status["problems"]:
                self.violations.append(Violation(f"B: the status fails ({name})", details=problem))
            for loss in trial.list_losses(status):
                if loss["id"] not in reported_ids:
                    title = f"B: a new loss is reported ({name})"
                    self.violations.append(Violation(title, details=loss["description"]))
            for item in _list_unequal(checkpoints["corrected"].state, state):
                self.violations.append(Violation(f"B: changed again ({name})", item))

    def _count(self):
        observations = self._observations
        self.figures["items in the reference"] = len(observations.reference.values)
        self.figures["outdated items"] = len(
            _list_unequal(observations.reference, observations.restarted[0])
        )
        self.figures["items changed after the restart"] = len(self._changed)
        for queue, expected in observations.reference.orders.items():
            actual = observations.checkpoints["corrected"].state.orders.get(queue, [])
            shared = ({*expected} & {*actual}) - self._changed
            is_reordered = sorted(shared, key=expected.index) != sorted(shared, key=actual.index)
            self.figures["B: queues whose wait order differs"] += is_reordered

    def format_violations(self, examples=2):
        """Return the number of violations of each kind, with the history of some examples."""
        by_title = defaultdict(list)
        for violation in self.violations:
            by_title[violation.title].append(violation)
        lines = []
        for title, violations in sorted(by_title.items()):
            lines.append(f"{len(violations)} x {title}")
            for violation in violations[:examples]:
                lines.append(f"  {violation.details[:1500] or ' '.join(violation.item)}")
                if violation.item != NO_ITEM:
                    lines += (f"    {line}" for line in self._iter_history(violation.item))
        return "\n".join(lines)

    def _iter_history(self, item):
        observations = self._observations
        yield f"snapshot: {observations.restarted[0].values.get(item)}"
        yield f"expected: {self._expected.get(item)}"
        for name in ("reported", "corrected"):
            status, state = observations.checkpoints[name]
            kinds = [difference["kind"] for difference in self._find_differences(item, status)]
            yield f"{name}: {state.values.get(item)}, named as {kinds}"
        groups = self._groups[item]
        related = {item, *(other for other, shared in self._groups.items() if shared & groups)}
        ids = {(queue, other.id) for other in related for queue in (other.queue, "")}
        snapshot_step = trial.choose_snapshot_step(int(item.prefix.strip("{p}")))
        for call in observations.calls[item.prefix]:
            step = call["step"]
            is_setting = not call["id"] and call["method"] != "add" and call["queue"] == item.queue
            has_id = (call["queue"], call["id"] or str(call.get("result"))) in ids
            if has_id or (is_setting and (item.kind != "job" or item.id.startswith("repeat:"))):
                phase = "saved" if step < snapshot_step else "lost" if step < trial.STEPS else "new"
                arguments = json.dumps(call["args"])[1:-1][:160]
                target = f"{call['queue']}/{call['id']}"
                result = call.get("result", "")
                yield f"{step} {phase}: {target}.{call['method']}({arguments}) {result}"


def _get_job(prefix, call):
    return Item(prefix, call["queue"], "job", call["id"], str(call.get("timestamp")))


def _find_run(item, values):
    """Return a scheduled run regardless of its timestamp, since its ID already has a time."""
    return [value for other, value in values.items() if value and other[:4] == item[:4]]


def _get_state(value):
    return value.get("state", "present") if value else "absent"


def _has_loss(item, status):
    queues = (queue for loss in trial.list_losses(status) for queue in loss["queues"])
    return any((queue["prefix"], queue["queue"]) == item[:2] for queue in queues)


def _list_unequal(before, after):
    return _list_unequal_fields(before.values, after.values)


def _list_unequal_fields(first, second):
    first = first or {}
    second = second or {}
    return {name for name in {*first, *second} if first.get(name) != second.get(name)}


def _describe_difference(expected, actual):
    if _get_state(expected) != _get_state(actual):
        return f"{_get_state(actual)} instead of {_get_state(expected)}"
    return f"wrong {', '.join(sorted(_list_unequal_fields(expected, actual)))}"
