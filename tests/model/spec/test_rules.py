"""Tests for the semantic validation rules of the spec."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model import spec as specs
from sturdis.model.spec import Memory, Spec, Storage, file, rules
from sturdis.text import units
from tests.support.spec_problems import get_validation_errors
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure

NO_ENVIRONMENTS = "environments: {}\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "memory:\n  maxmemoryPolicy: allkeys-lru\n",
            (
                'line 2: memory.maxmemoryPolicy: "allkeys-lru" is not one of "noeviction": '
                "with any other policy, the server can delete BullMQ's jobs and locks"
            ),
        ),
        (
            "memory:\n  limit: 1Gi\n  maxmemory: 2Gi\n",
            (
                "line 3: memory.maxmemory: 2147483648 bytes exceeds the memory limit of "
                "1073741824 bytes"
            ),
        ),
        (
            "memory:\n  limit: 1Gi\n  maxmemory: 1000Mi\n",
            (
                "line 3: memory.maxmemory: 1000Mi is 97.7% of the limit, so an AOF rewrite "
                "would run out of memory and the kernel would kill the server; 60% is "
                "recommended, and 90% is the maximum"
            ),
        ),
        (
            "memory:\n  limit: 16Mi\n",
            (
                "line 2: memory.limit: 16Mi is too low: even an empty server needs up to "
                "15Mi for an AOF rewrite; use at least 32Mi"
            ),
        ),
        (
            "memory:\n  maxmemory: 1Mi\n",
            (
                "line 2: memory.maxmemory: 1Mi is too low: an empty server uses up to 2.2Mi; "
                "use at least 4Mi"
            ),
        ),
        (
            "memory:\n  limit: 0\n",
            "line 2: memory.limit: maxmemory would be 0, which means no limit",
        ),
        (
            "memory:\n  limit: 9999Ei\n",
            "line 2: memory.limit: '9999Ei' is more than 2^63 - 1 bytes",
        ),
        (
            "memory:\n  limit: 100m\n",
            (
                "line 2: memory.limit: '100m' is not a valid size: m stands for thousandths "
                "of a byte"
            ),
        ),
        (
            NO_ENVIRONMENTS + "storage:\n  size: 1Gi\n",
            (
                "line 3: storage.size: 1Gi is too small for a maxmemory of 614.4Mi: the "
                "volume must hold the old and new files during an AOF rewrite; use at least "
                "2Gi"
            ),
        ),
        (
            NO_ENVIRONMENTS + "memory:\n  limit: 8Gi\n",
            (
                "line 3: storage.size: 10Gi is too small for a maxmemory of 4.8Gi: the "
                "volume must hold the old and new files during an AOF rewrite; use at least "
                "15Gi"
            ),
        ),
        (
            "engine:\n  image: example.org:5000/team/redis\n",
            (
                "line 2: engine.image: example.org:5000/team/redis has no tag, so it means "
                "latest, and any restart could pull a different version; add a tag or a "
                "digest"
            ),
        ),
        (
            "monitoring:\n  exporter:\n    image: oliver006/redis_exporter:latest\n",
            (
                "line 3: monitoring.exporter.image: oliver006/redis_exporter:latest changes "
                "with every new version; use a version tag or a digest"
            ),
        ),
        (
            "monitoring:\n  exporter: {port: 6379}\n",
            (
                "line 2: monitoring.exporter.port: port 6379 is already used by the server in "
                "the same pod"
            ),
        ),
        (
            "monitoring:\n  queues:\n  - mail\n  - pay\n  - mail\n",
            'line 5: monitoring.queues.2: "mail" is listed twice',
        ),
        (
            "gitops:\n  environment: stga\n",
            (
                'line 2: gitops.environment: "stga" is not a defined environment; did you '
                'mean "stage"?'
            ),
        ),
        (
            "environments:\n  dev: {}\n",
            (
                'line 2: gitops.environment: "prod" is not a defined environment; valid values '
                "are dev"
            ),
        ),
        (
            "pod:\n  cpu: 2\n  cpuLimit: 500m\n",
            "line 3: pod.cpuLimit: 500m is less than the CPU request of 2.0",
        ),
        (
            "archive:\n  store: s3://jobs/redis\n",
            (
                "line 2: archive.store: requires tools.image, the Sturdis image that runs "
                "the backup (docs/install.md)"
            ),
        ),
        ("pod:\n  cpu: '0.0'\n", "line 2: pod.cpu: must be at least 1m"),
        (
            "pod:\n  affinity: {podAfinity: {}}\n",
            'line 2: pod.affinity: unknown key "podAfinity"; did you mean "podAffinity"?',
        ),
        (
            "pod:\n  tolerations: [{key: a, operator: Exists, value: b}]\n",
            "line 2: pod.tolerations.0: value must be empty if operator is Exists",
        ),
        (
            "pod:\n  tolerations: [{value: b}]\n",
            (
                "line 2: pod.tolerations.0: without a key, operator must be Exists, which "
                "tolerates every taint"
            ),
        ),
        (
            "pod:\n  tolerations: [{key: a, tolerationSeconds: 9}]\n",
            "line 2: pod.tolerations.0: tolerationSeconds requires effect NoExecute",
        ),
        (
            "labels:\n  app.kubernetes.io/name: a\n",
            "line 2: labels.app.kubernetes.io/name: this key is set by Sturdis; use another one",
        ),
        ("labels:\n  team: 1\n", 'line 2: labels.team: 1 is not of type "string"'),
    ],
)
def test_reports_broken_rule_with_line_and_reason(text, expected):
    assert get_validation_errors(text) == expected


def test_rejects_password_in_an_address_without_printing_it():
    message = get_validation_errors("gitops: {repoURL: 'https://me:hunter2@example.org/x.git'}")
    assert "would be readable in Git" in message
    assert "hunter2" not in message
    assert "hunter2" not in get_validation_errors(
        "gitops: {repoURL: 'https://me:hunter2 @example.org/x.git'}"
    )
    assert parse("gitops: {repoURL: 'git@example.org:x.git'}", source="x.yaml")
    assert parse("gitops: {repoURL: 'ssh://git@example.org:22/x'}", source="x.yaml")


@pytest.mark.parametrize("written", ["Hunter2!", "[Hunter2!]", "12341234"])
def test_rejects_password_as_secret_name_without_printing_it(written):
    message = get_validation_errors(f"access: {{passwordSecret: {written}}}")
    assert message == (
        "line 1: access.passwordSecret: not a valid Secret name; expected lowercase letters, "
        "digits, hyphens and dots, as in Kubernetes names"
    )


@pytest.mark.parametrize(
    "image",
    [
        "redis:8.2.10",
        "valkey/valkey:9.1.2-alpine",
        "example.org:5000/team/redis:7.0.15",
        f"redis@sha256:{'0' * 64}",
        f"redis:latest@sha256:{'a' * 64}",
    ],
)
def test_accepts_pinned_image(image):
    spec = parse(f"engine: {{image: '{image}'}}", source="x.yaml")
    assert specs.engine_image(spec) == image


def test_image_follows_the_kind_of_engine():
    assert specs.engine_image(Spec()) == "redis:8.2.10"
    valkey = parse("engine: {kind: valkey}", source="x.yaml")
    assert specs.engine_image(valkey) == "valkey/valkey:9.1.2"


@given(st.integers(1 << 20, 1 << 45), st.integers(0, 1 << 45), st.integers(0, 1 << 46))
def test_valid_spec_has_enough_resources(limit, maxmemory, size):
    spec = Spec(memory=Memory(limit=limit, maxmemory=maxmemory or None), storage=Storage(size=size))
    fits = (
        limit >= 32 << 20
        and specs.maxmemory(spec) >= 4 << 20
        and specs.maxmemory(spec) * 10 <= limit * 9
        and size >= 3 * specs.maxmemory(spec)
    )
    assert fits == (not list(rules.find_violations(spec)))


@given(st.integers(1 << 24, 1 << 45))
def test_suggested_size_is_sufficient(maxmemory):
    small = Spec(memory=Memory(limit=maxmemory * 2, maxmemory=maxmemory), storage=Storage(size=1))
    (problem,) = rules.find_violations(small)
    suggested_size = units.parse_bytes(problem.what.rsplit(maxsplit=1)[1])
    fixed_spec = Spec(memory=small.memory, storage=Storage(size=suggested_size))
    assert not list(rules.find_violations(fixed_spec))
    assert suggested_size < maxmemory * 3 + (1 << 30)


@pytest.mark.parametrize(
    ("port", "feature"), [(6380, "access: {tlsSecret: tls}"), (26379, "topology: sentinel")]
)
def test_rejects_an_exporter_port_only_if_the_pod_uses_it(port, feature):
    text = f"monitoring: {{exporter: {{port: {port}}}}}\n"
    assert file.read(text, source="sturdis.yaml").base.spec.monitoring.exporter.port == port
    assert f"port {port} is already used" in str(get_validation_errors(text + feature))
