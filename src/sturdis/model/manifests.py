"""Helpers for Kubernetes manifests: resource kinds, references and diffs."""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from itertools import zip_longest
from typing import Any

from msgspec import Struct

from sturdis.text.units import pluralize, truncate

Manifest = dict[str, Any]
"""A Kubernetes object represented as a plain dict."""


class ResourceKind(Struct, frozen=True):
    """A kind of Kubernetes object."""

    group: str
    """The API group, or an empty string for the core group."""
    version: str
    kind: str
    plural: str
    namespaced: bool = True

    @property
    def api_version(self) -> str:
        """The value of apiVersion."""
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def resource(self) -> str:
        """The RBAC resource name, such as statefulsets.apps."""
        return f"{self.plural}.{self.group}" if self.group else self.plural

    def build_manifest(self, **fields: Any) -> Manifest:
        """Return an object of this kind, with the fields in the given order."""
        return {"apiVersion": self.api_version, "kind": self.kind, **fields}


NAMESPACE = ResourceKind("", "v1", "Namespace", "namespaces", namespaced=False)
NODE = ResourceKind("", "v1", "Node", "nodes", namespaced=False)
POD = ResourceKind("", "v1", "Pod", "pods")
SERVICE = ResourceKind("", "v1", "Service", "services")
SECRET = ResourceKind("", "v1", "Secret", "secrets")
CONFIG_MAP = ResourceKind("", "v1", "ConfigMap", "configmaps")
EVENT = ResourceKind("", "v1", "Event", "events")
CLAIM = ResourceKind("", "v1", "PersistentVolumeClaim", "persistentvolumeclaims")
VOLUME = ResourceKind("", "v1", "PersistentVolume", "persistentvolumes", namespaced=False)
STATEFUL_SET = ResourceKind("apps", "v1", "StatefulSet", "statefulsets")
DEPLOYMENT = ResourceKind("apps", "v1", "Deployment", "deployments")
DAEMON_SET = ResourceKind("apps", "v1", "DaemonSet", "daemonsets")
REVISION = ResourceKind("apps", "v1", "ControllerRevision", "controllerrevisions")
JOB = ResourceKind("batch", "v1", "Job", "jobs")
CRON_JOB = ResourceKind("batch", "v1", "CronJob", "cronjobs")
NETWORK_POLICY = ResourceKind("networking.k8s.io", "v1", "NetworkPolicy", "networkpolicies")
DISRUPTION_BUDGET = ResourceKind("policy", "v1", "PodDisruptionBudget", "poddisruptionbudgets")
STORAGE_CLASS = ResourceKind(
    "storage.k8s.io", "v1", "StorageClass", "storageclasses", namespaced=False
)
CSI_DRIVER = ResourceKind("storage.k8s.io", "v1", "CSIDriver", "csidrivers", namespaced=False)
SERVICE_MONITOR = ResourceKind("monitoring.coreos.com", "v1", "ServiceMonitor", "servicemonitors")
PROMETHEUS_RULE = ResourceKind("monitoring.coreos.com", "v1", "PrometheusRule", "prometheusrules")

KINDS = (
    NAMESPACE,
    NODE,
    POD,
    SERVICE,
    SECRET,
    CONFIG_MAP,
    EVENT,
    CLAIM,
    VOLUME,
    STATEFUL_SET,
    DEPLOYMENT,
    REVISION,
    CRON_JOB,
    NETWORK_POLICY,
    DISRUPTION_BUDGET,
    STORAGE_CLASS,
    SERVICE_MONITOR,
    PROMETHEUS_RULE,
    DAEMON_SET,
    JOB,
)
"""Every kind that Sturdis reads or writes."""


class Ref(Struct, frozen=True):
    """A reference to a Kubernetes object."""

    kind: ResourceKind
    name: str
    namespace: str = ""

    def __str__(self) -> str:
        """Return the reference in kubectl's form: `statefulset/redis`, or `statefulsets`."""
        return f"{self.kind.kind.lower()}/{self.name}" if self.name else self.kind.resource


def get_storage_class(claim: Manifest | None) -> str:
    """Return the name of a claim's StorageClass, or an empty string if it has none."""
    return str((claim or {"spec": {}})["spec"].get("storageClassName") or "")


def get_claim_names(pod_spec: Mapping[str, Any]) -> dict[str, str]:
    """Map a pod's volume names to their PersistentVolumeClaim names."""
    return {
        volume["name"]: volume["persistentVolumeClaim"]["claimName"]
        for volume in pod_spec.get("volumes") or ()
        if "persistentVolumeClaim" in volume
    }


def get_pod_template(manifest: Manifest) -> Manifest | None:
    """Return the pod template of a workload or CronJob, or None for other kinds."""
    owner = manifest.get("spec", {}).get("jobTemplate", manifest)
    template: Manifest | None = owner.get("spec", {}).get("template")
    return template


def matches_selector(selector: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    """Return whether labels match a Kubernetes selector. An empty selector always matches."""
    required = selector.get("matchLabels") or {}
    expressions = selector.get("matchExpressions") or ()
    return all(labels.get(key) == value for key, value in required.items()) and all(
        _matches_expression(expression, labels.get(expression["key"])) for expression in expressions
    )


def _matches_expression(expression: Mapping[str, Any], value: str | None) -> bool:
    values = expression.get("values") or []
    match expression.get("operator"):
        case "In":
            return value in values
        case "NotIn":
            return value not in values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
        case "Gt" if value and value.isdecimal():
            return int(value) > int(values[0])
        case "Lt" if value and value.isdecimal():
            return int(value) < int(values[0])
    return False


def selects_pod(service: Manifest, pod: Manifest) -> bool:
    """Return whether a Service's selector matches a pod's labels."""
    selector = service["spec"].get("selector") or {}
    labels = pod["metadata"].get("labels") or {}
    return bool(selector) and selector.items() <= labels.items()


def get_ready_condition(manifest: Manifest) -> Manifest:
    """Return the Ready condition of a pod or node, or an empty dict if it has none."""
    conditions = (manifest.get("status") or {}).get("conditions") or ()
    return next((condition for condition in conditions if condition["type"] == "Ready"), {})


def is_ready(manifest: Manifest) -> bool:
    """Return whether a pod or node is Ready."""
    return bool(get_ready_condition(manifest).get("status") == "True")


def count_ready_pods(workload: Manifest) -> tuple[int, int]:
    """Return the (ready, desired) pod counts for a Deployment or DaemonSet."""
    status = workload.get("status") or {}
    if workload["kind"] == DAEMON_SET.kind:
        return status.get("numberReady", 0), status.get("desiredNumberScheduled", 0)
    return status.get("readyReplicas", 0), workload["spec"].get("replicas", 1)


def get_kind(manifest: Manifest) -> ResourceKind:
    """Return the kind of an object that Sturdis renders.

    Raises:
        KeyError: The object's kind is not in `KINDS`.
    """
    key = (manifest["apiVersion"], manifest["kind"])
    return {(kind.api_version, kind.kind): kind for kind in KINDS}[key]


def get_ref(manifest: Manifest) -> Ref:
    """Return the reference to an object that Sturdis renders."""
    meta = manifest["metadata"]
    return Ref(get_kind(manifest), meta["name"], meta.get("namespace", ""))


class ListItemKey(str):
    """A path segment that identifies a list item by index or name."""

    __slots__ = ()


FieldPath = tuple[str, ...]
"""The path to a value in an object, made up of mapping keys and `ListItemKey` segments."""


class MissingValue(Enum):
    """Sentinel for a missing value, as distinct from null."""

    ABSENT = "nothing"

    def __bool__(self) -> bool:
        return False


ABSENT = MissingValue.ABSENT

Pairs = Iterable[tuple[str, Any, Any]]
PairItems = Callable[[Sequence[Any], Sequence[Any]], Pairs | None]
"""Matches the items of two lists, or returns None to compare the lists as a whole."""


def iter_differences(
    before: Any, after: Any, pair_items: PairItems, path: FieldPath = ()
) -> Iterator[tuple[FieldPath, Any, Any]]:
    """Yield (path, old value, new value) for each difference.

    Within a mapping, removed keys come first, followed by the rest in `after` order.
    """
    pairs: Pairs | None = None
    if isinstance(before, dict) and isinstance(after, dict):
        pairs = _pair_keys(before, after)
    elif _is_list(before) and _is_list(after):
        pairs = pair_items(before, after)
    if pairs is not None:
        for step, old, new in pairs:
            yield from iter_differences(old, new, pair_items, (*path, step))
    elif type(before) is not type(after) or before != after:
        yield path, before, after


def _is_list(value: Any) -> bool:
    return isinstance(value, (list, tuple))


def _pair_keys(before: Mapping[Any, Any], after: Mapping[Any, Any]) -> Pairs:
    keys = (*(key for key in before if key not in after), *after)
    return ((key, before.get(key, ABSENT), after.get(key, ABSENT)) for key in keys)


def _pair_positions(before: Sequence[Any], after: Sequence[Any]) -> Pairs:
    pairs = enumerate(zip_longest(before, after, fillvalue=ABSENT))
    return ((ListItemKey(position), *pair) for position, pair in pairs)


IDENTITY_FIELDS = ("name", "alert", "containerPort", "port", "mountPath", "ip", "key")
"""Fields used to identify list items, in order of preference."""

UNNAMED_ITEM = ListItemKey()


def _pair_by_identity(before: Sequence[Any], after: Sequence[Any]) -> Pairs | None:
    """Pair items by identity field or position. Return None unless all items are mappings."""
    if not all(isinstance(item, Mapping) for item in (*before, *after)):
        return None
    for field in IDENTITY_FIELDS:
        old, new = (
            {_get_item_key(item, field): item for item in items} for items in (before, after)
        )
        if UNNAMED_ITEM not in old | new and (len(old), len(new)) == (len(before), len(after)):
            return _pair_keys(old, new)
    return _pair_positions(before, after)


def _get_item_key(item: Mapping[str, Any], field: str) -> ListItemKey:
    value = item.get("metadata", item).get(field)
    return ListItemKey(value) if isinstance(value, str | int) else UNNAMED_ITEM


_SIMPLE_KEY_PATTERN = re.compile(r"[A-Za-z0-9_]+")


def format_field_path(path: FieldPath) -> str:
    """Format a path for display, such as `spec.ports[redis].port` or `data[redis.conf]`."""
    steps = (
        f".{step}"
        if _SIMPLE_KEY_PATTERN.fullmatch(step) and not isinstance(step, ListItemKey)
        else f"[{step}]"
        for step in path
    )
    return "".join(steps).removeprefix(".")


Operation = dict[str, Any]


def build_json_patch(old: Any, new: Any) -> list[Operation]:
    """Return the operations of a JSON patch that turns `old` into `new`.

    Lists of the same length are compared item by item; others are replaced.
    """
    return [
        _build_patch_operation(*difference)
        for difference in iter_differences(old, new, _pair_equal_lengths)
    ]


def _pair_equal_lengths(before: Sequence[Any], after: Sequence[Any]) -> Pairs | None:
    return _pair_positions(before, after) if len(before) == len(after) else None


def _build_patch_operation(path: FieldPath, old: Any, new: Any) -> Operation:
    pointer = "".join(f"/{step.replace('~', '~0').replace('/', '~1')}" for step in path)
    if new is ABSENT:
        return {"op": "remove", "path": pointer}
    return {"op": "add" if old is ABSENT else "replace", "path": pointer, "value": new}


EXACT_MATCH_FIELDS = frozenset(
    {"data", "limits", "matchLabels", "nodeSelector", "requests", "selector"}
)
"""Mappings where extra entries count as drift because only the owner populates them."""

MAX_DRIFT_VALUE_LENGTH = 60
"""The maximum length of a value in a drift message."""


class Drift(Struct, frozen=True):
    """A field whose live value differs from the desired value."""

    path: str
    """The field path, as formatted by `format_field_path`."""
    wanted: str
    live: str

    def __str__(self) -> str:
        return f"{self.path} {self.live}, not {self.wanted}"


def find_drift(wanted: Any, live: Any, path: FieldPath = ()) -> Iterator[Drift]:
    """Yield each field of `wanted` that is missing or different in `live`.

    Extra fields in `live` are ignored because the API server and controllers add them. Lists and
    mappings such as selectors must match exactly. Like the API server, this treats empty values as
    missing.
    """
    for field_path, actual, expected in iter_differences(live, wanted, _pair_by_identity, path):
        if (actual or expected) and not (expected is ABSENT and _may_be_filled_in(field_path)):
            yield _build_drift(format_field_path(field_path), expected, actual)


def _may_be_filled_in(path: FieldPath) -> bool:
    """Return whether others may add a field. Items such as volumes need no exact match."""
    *_, parent, key = ("", *path)
    if path[:-1] == ("spec", "ports"):
        return True  # An adopted Service keeps its other ports, which old scrapers may still use.
    return not isinstance(key, ListItemKey) and (
        isinstance(parent, ListItemKey) or parent not in EXACT_MATCH_FIELDS
    )


def _build_drift(path: str, desired: Any, live: Any) -> Drift:
    """Build a `Drift` with truncated values, using the first changed line of multi-line text."""
    if isinstance(desired, str) and isinstance(live, str) and "\n" in desired:
        desired, live = _find_first_new_line(desired, live), _find_first_new_line(live, desired)
    elif desired is ABSENT and isinstance(live, Mapping):
        return Drift(path, ABSENT.value, "is set")
    return Drift(
        path, *(_format_value(value, path, MAX_DRIFT_VALUE_LENGTH) for value in (desired, live))
    )


def _find_first_new_line(text: str, other: str) -> str | MissingValue:
    """Return the first line that is not in `other`, preferring non-comment lines."""
    other_lines = set(other.splitlines())
    new_lines = [line.strip() for line in text.splitlines() if line not in other_lines]
    return next(
        (line for line in new_lines if not line.startswith("#")), next(iter(new_lines), ABSENT)
    )


SERVER_MANAGED_FIELDS = (
    "managedFields", "resourceVersion", "generation", "creationTimestamp", "uid", "selfLink",
    "generateName", "deletionTimestamp", "deletionGracePeriodSeconds", "finalizers",
)  # fmt: skip
"""Metadata that the API server manages."""

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
"""The kubectl annotation that stores a copy of the whole object, which may contain passwords."""

MAX_DIFF_LINES = 12
"""The maximum number of diff lines shown. The rest are only counted."""

CONTEXT_CHARACTERS = 24
"""Characters of context shown before the first difference between two long values."""

SECRET_HINT_PATTERN = re.compile(
    r"pass|auth|secret|token|credential|--user\b|^\s*user\b|rename-command|://[^/\s]*@",
    re.IGNORECASE,
)
"""Matches variables, arguments and lines that might contain a password."""

FREE_TEXT_FIELDS = ("spec.template", "data", "binaryData", "metadata.annotations")
"""Fields with free text, which may contain passwords."""

NON_SECRET_FIELDS = frozenset({
    "image", "imagePullPolicy", "name", "mountPath", "subPath", "protocol", "cpu", "memory",
    "restartPolicy", "dnsPolicy", "claimName", "terminationMessagePolicy",
})  # fmt: skip
"""Pod fields that hold no secrets, so their values are shown even in foreign objects."""

DIGEST_PATTERN = re.compile(r"[0-9a-f]{40,}")

REDACTED_VALUE = "(not shown: it may contain a password)"
FOREIGN_VALUE_PLACEHOLDER = "(not shown: it was set by another tool)"


class FieldChange(Struct, frozen=True):
    """A field that would change."""

    path: str
    """The field path, such as `spec.template.spec.containers[redis].image`."""
    before: str
    after: str
    lines: tuple[str, ...] = ()
    """The diff lines of a multiline value, prefixed with `-` or `+`."""

    def __str__(self) -> str:
        if not self.lines:
            return f"{self.path}: {self.before} → {self.after}"
        visible_lines = self.lines[:MAX_DIFF_LINES]
        omitted_count = len(self.lines) - len(visible_lines)
        rest = (f"… and {pluralize(omitted_count, 'more line')}",) if omitted_count else ()
        return "\n".join((f"{self.path}:", *(f"  {line}" for line in (*visible_lines, *rest))))


def readable_differences(
    before: Manifest, after: Manifest, *, foreign: bool = False
) -> tuple[FieldChange, ...]:
    """Return every field that would change, except those that the API server manages.

    Args:
        before: The current object.
        after: The object after the change.
        foreign: Whether the current object was created outside Sturdis. If so, its
            free-text fields are redacted.
    """
    changes = iter_differences(
        _strip_server_fields(before), _strip_server_fields(after), _pair_by_identity
    )
    return tuple(
        _build_change(format_field_path(path), old, new, foreign=foreign)
        for path, old, new in changes
        if not (_is_unset(old) and _is_unset(new))
    )


def _is_unset(value: Any) -> bool:
    return value is None or value is ABSENT


def _strip_server_fields(manifest: Manifest) -> Manifest:
    meta = {
        key: value
        for key, value in manifest["metadata"].items()
        if key not in SERVER_MANAGED_FIELDS
    }
    annotations = {
        key: value for key, value in (meta.get("annotations") or {}).items() if key != LAST_APPLIED
    }
    meta = {key: value for key, value in meta.items() if key != "annotations"}
    rest = {key: value for key, value in manifest.items() if key not in {"metadata", "status"}}
    return {"metadata": meta | ({"annotations": annotations} if annotations else {}), **rest}


def _build_change(path: str, before: Any, after: Any, *, foreign: bool) -> FieldChange:
    is_masked = foreign and path.startswith(FREE_TEXT_FIELDS)
    key = path.rpartition(".")[2]
    if isinstance(before, str) and isinstance(after, str) and "\n" in before + after:
        lines = _diff_lines("" if is_masked else before, after)
        masked_line = (f"- {FOREIGN_VALUE_PLACEHOLDER}",) if is_masked and before else ()
        return FieldChange(path, "a text", "another", (*masked_line, *lines))
    safe_keys = NON_SECRET_FIELDS if path.startswith("spec.template") else frozenset()
    old_value = _mask_strings(before, key, safe_keys) if is_masked else before
    old = (
        FOREIGN_VALUE_PLACEHOLDER
        if is_masked and isinstance(before, str) and old_value != before
        else None
    )
    old = old or _format_value(old_value, path)
    new = _format_value(after, path)
    if old == new != REDACTED_VALUE:  # truncation hid the difference
        old, new = _excerpt_first_difference(_format_inline(old_value), _format_inline(after))
    return FieldChange(path, old, new)


def _excerpt_first_difference(before: str, after: str) -> tuple[str, str]:
    """Return excerpts of two strings, starting a few words before the first difference."""
    pairs = enumerate(zip_longest(before, after))
    first = next((index for index, (old, new) in pairs if old != new), 0)
    earliest = max(0, first - CONTEXT_CHARACTERS)
    space = before.find(" ", earliest, first) if earliest else -1
    start = max(earliest, space + 1)
    ellipsis = "…" if start else ""
    return truncate(ellipsis + before[start:]), truncate(ellipsis + after[start:])


def _mask_strings(value: Any, key: str, harmless: Collection[str]) -> Any:
    """Return a value with every string masked, except those under `harmless` keys."""
    if isinstance(value, Mapping):
        return {inner: _mask_strings(item, inner, harmless) for inner, item in value.items()}
    if _is_list(value):
        return [_mask_strings(item, key, harmless) for item in value]
    return value if key in harmless or not isinstance(value, str) else "…"


def _diff_lines(before: str, after: str) -> Iterator[str]:
    import difflib

    diff = difflib.unified_diff(before.splitlines(), after.splitlines(), n=0, lineterm="")
    for line in list(diff)[2:]:
        if not line.startswith("@@"):
            text = (
                REDACTED_VALUE
                if SECRET_HINT_PATTERN.search(line[1:]) and line[1:2] != "#"
                else line[1:]
            )
            yield truncate(f"{line[0]} {text}", 160)


def _format_value(value: Any, path: str, max_length: int = 120) -> str:
    if _is_unset(value):
        return ABSENT.value
    if isinstance(value, str) and DIGEST_PATTERN.fullmatch(value):
        return f"{value[:12]}…"
    text = _format_inline(value)
    context = f"{path} {text}" if path.endswith(".value") else text  # the path names the variable
    is_suspicious = path.startswith(FREE_TEXT_FIELDS) and SECRET_HINT_PATTERN.search(context)
    return REDACTED_VALUE if is_suspicious else truncate(text, max_length)


def _format_inline(value: Any) -> str:
    if isinstance(value, str):
        return value if value and value == value.strip() and "\n" not in value else repr(value)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, Mapping):
        return (
            "{" + ", ".join(f"{key}: {_format_inline(item)}" for key, item in value.items()) + "}"
        )
    if _is_list(value):
        return "[" + ", ".join(map(_format_inline, value)) + "]"
    return str(value)
