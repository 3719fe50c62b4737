"""Tests for environment overrides and their error messages."""

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.errors import SpecError, UsageError
from sturdis.model.spec import file as specfile
from sturdis.model.spec import show
from sturdis.model.spec.file import SpecFile
from tests.support.spec_problems import get_validation_errors
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure


def read(text: str) -> SpecFile:
    return specfile.read(text, source="x.yaml")


def get_storage_sizes(text: str) -> dict[str, str | int]:
    file = read(text)
    by_name = {name: deployment.spec.storage.size for name, deployment in file.environments.items()}
    return {"base": file.base.spec.storage.size} | by_name


def test_uses_default_environments_when_none_are_given():
    assert get_storage_sizes("") == {"base": "10Gi", "stage": "5Gi", "prod": "20Gi"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("environments: {}", {"base": "10Gi"}),
        ("environments: {prod: {}}", {"base": "10Gi", "prod": "20Gi"}),
        ("storage: {size: 50Gi}", {"base": "50Gi", "stage": "50Gi", "prod": "50Gi"}),
        ("memory: {limit: 4Gi}", {"base": "10Gi", "stage": "10Gi", "prod": "20Gi"}),
        (
            "topology: sentinel\nmemory: {limit: 2Gi}",
            {"base": "10Gi", "stage": "10Gi", "prod": "20Gi"},
        ),
        (
            "environments: {prod: {storage: {size: 7Gi}}, dev: {}}",
            {"base": "10Gi", "prod": "7Gi", "dev": "10Gi"},
        ),
        (
            (
                "storage: {size: 50Gi}\nenvironments: {prod: {storage: {size: null}}, dev: "
                "{storage: {size: null}}}"
            ),
            {"base": "50Gi", "prod": "20Gi", "dev": "10Gi"},
        ),
    ],
)
def test_explicit_values_override_defaults(text, expected):
    if "prod" not in expected:
        text += "\ngitops: {environment: prod}"
    assert get_storage_sizes(text) == expected


def test_mappings_are_merged_and_values_and_lists_replaced():
    file = read("""
memory: {limit: 2Gi, maxmemory: 1Gi}
monitoring: {queues: [a, b], exporter: {port: 9122}}
environments:
  prod:
    memory: {limit: 4Gi}
    monitoring: {queues: [c], thresholds: {connections: 500}}
""")
    base = file.base.spec
    prod = file.get_deployment("prod").spec
    assert prod.memory.limit == "4Gi"
    assert prod.memory.maxmemory == "1Gi"
    assert prod.monitoring.queues == ("c",)
    assert prod.monitoring.exporter.port == 9122
    assert prod.monitoring.thresholds.connections == 500
    assert base.memory.limit == "2Gi"
    assert base.monitoring.queues == ("a", "b")
    assert base.monitoring.thresholds.connections == 100


def test_null_keep_in_an_environment_disables_pruning():
    file = read("archive: {keep: 7d}\nenvironments: {prod: {archive: {keep: null}}, stage: {}}")
    assert file.get_deployment("prod").spec.archive.keep is None
    assert file.get_deployment("stage").spec.archive.keep == "7d"


def test_null_resets_a_base_value():
    file = read("""
persistence: {fsync: always}
access: {passwordSecret: redis-password}
environments:
  prod: {persistence: {fsync: null}, access: {passwordSecret: null}}
""")
    prod = file.get_deployment("prod").spec
    assert prod.persistence.fsync == "everysec"
    assert prod.access.password_secret is None
    assert file.base.spec.access.password_secret == "redis-password"


def test_null_resets_a_base_mapping():
    file = read("""
pod: {nodeSelector: {pool: spot}}
gitops: {syncPolicy: {automated: {prune: true}}}
environments:
  prod: {pod: {nodeSelector: null}, gitops: {syncPolicy: {automated: null}}}
""")
    prod = file.get_deployment("prod").spec
    assert prod.pod.node_selector == {}
    assert prod.gitops.sync_policy == {}
    assert file.base.spec.pod.node_selector == {"pool": "spot"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "environments:\n  prod:\n    storage:\n      size: 5Gx\n",
            (
                "line 4: environments.prod.storage.size: '5Gx' is not a valid size. Use a "
                "value such as 512Mi or 1.5Gi"
            ),
        ),
        (
            "environments:\n  prod:\n    storage:\n      sise: 5Gi\n",
            'line 4: environments.prod.storage: unknown key "sise"; did you mean "size"?',
        ),
        (
            "environments:\n  prod:\n    nothing: null\n",
            (
                'line 3: environments.prod: unknown key "nothing"; valid values are access, '
                "annotations, archive, engine, expect, failover, gitops, ignore, labels, "
                "memory, monitoring, persistence, pod, profile, proxy, storage, takeover, tools, "
                "topology"
            ),
        ),
        (
            "environments:\n  prod:\n    name: other\n",
            (
                'line 3: environments.prod: "name" cannot differ between environments: it is '
                "part of the address that clients connect to"
            ),
        ),
        (
            "environments:\n  prod:\n    namespace: other\n",
            (
                'line 3: environments.prod: "namespace" cannot differ between environments: '
                "it is part of the address that clients connect to"
            ),
        ),
        (
            "environments:\n  prod:\n    environments: {}\n",
            (
                'line 3: environments.prod: "environments" cannot differ between '
                "environments: environments cannot be nested"
            ),
        ),
        (
            "environments:\n  prod:\n    gitops:\n      environment: stage\n",
            (
                'line 4: environments.prod.gitops: "environment" cannot differ between '
                "environments: it selects the environment to deploy"
            ),
        ),
        (
            "environments:\n  Prod: {}\n",
            (
                'line 2: environments: "Prod" is not a valid name; expected up to 63 '
                "lowercase letters, digits and hyphens, with no hyphen at the start or end"
            ),
        ),
        (
            "environments:\n  prod:\n",
            "line 2: environments.prod: the value is empty; add keys, or {}, or remove the key",
        ),
        (
            "environments:\n  prod:\n    storage:\n",
            (
                "line 3: environments.prod.storage: the value is empty; add keys, or {}, or "
                "remove the key"
            ),
        ),
        ("environments: [prod]\n", 'line 1: environments: ["prod"] is not of type "object"'),
        (
            "environments:\n  prod:\n    storage:\n      size: 1Gi\n",
            (
                "line 4: environments.prod.storage.size: 1Gi is too small for a maxmemory of "
                "614.4Mi: the volume must hold the old and new files during an AOF rewrite; "
                "use at least 2Gi"
            ),
        ),
        (
            "storage:\n  size: 10Gi\nenvironments:\n  prod:\n    memory:\n      limit: 8Gi\n",
            (
                "line 6: in environment prod, storage.size: 10Gi is too small for a "
                "maxmemory of 4.8Gi: the volume must hold the old and new files during an "
                "AOF rewrite; use at least 15Gi"
            ),
        ),
    ],
)
def test_environment_error_includes_name_and_line_number(text, expected):
    assert get_validation_errors(text) == expected


def test_base_error_is_reported_once():
    assert get_validation_errors("storage: {size: 1Mi}\n").count("\n") == 0


def test_unknown_environment_lists_the_known_ones():
    with pytest.raises(UsageError) as exc_info:
        read("").get_deployment("pord")
    assert exc_info.value.what == "x.yaml does not define the environment 'pord'"
    assert exc_info.value.why == "it defines stage, prod"
    assert exc_info.value.do == "if you meant prod, pass --env prod"
    with pytest.raises(UsageError, match="does not define the environment"):
        parse("environments: {}", source="x.yaml", environment="prod")


def test_output_shows_the_origin_of_each_value():
    file = read("""memory:
  limit: 2Gi
persistence: {fsync: always}
environments:
  prod:
    memory:
      limit: 4Gi
    monitoring: {queues: [mail]}
""")
    prod = show.render_annotated_yaml(file, "prod").splitlines()
    assert '  limit: "4Gi"  # from environments.prod, line 7' in prod
    assert '  fsync: "always"  # from the base, line 3' in prod
    assert '  queues: ["mail"]  # from environments.prod, line 8' in prod
    assert '  size: "20Gi"  # default for prod' in prod
    assert '  class: "longhorn-replicated"' in prod
    assert "  maxmemory: null  # which is 2.4Gi" in prod
    assert (
        '  limit: "2Gi"  # from the base, line 2' in show.render_annotated_yaml(file).splitlines()
    )


def test_output_quotes_a_capitalized_key_that_yaml_reads_as_a_boolean():
    file = read('environments: {prod: {labels: {"NO": oslo}}}')
    reparsed = read(show.render_annotated_yaml(file))
    assert reparsed.environments["prod"].spec.labels == {"NO": "oslo"}


MEMORY = {"limit": st.sampled_from(["64Mi", "1.5G", 1 << 30, "1e9", "+2Gi", "2.Gi"])}
SECTIONS = {
    "memory": st.fixed_dictionaries({}, optional=MEMORY),
    "persistence": st.fixed_dictionaries({}, optional={"fsync": st.sampled_from(["always"])}),
    "storage": st.fixed_dictionaries(
        {}, optional={"size": st.sampled_from(["12Gi", "1Ti"]), "class": st.just("fast.disk")}
    ),
    "monitoring": st.fixed_dictionaries(
        {},
        optional={
            "queues": st.lists(st.sampled_from(["a", "é", "no", "1e3", '"', "🐂"]), unique=True),
            "exporter": st.fixed_dictionaries({}, optional={"port": st.integers(0, 6378)}),
            "rules": st.booleans(),
        },
    ),
}
BASE = st.fixed_dictionaries(
    {},
    optional={"name": st.from_regex(r"[a-z]([-a-z0-9]{0,50}[a-z0-9])?", fullmatch=True)} | SECTIONS,
)


def with_nulls(section: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return section.flatmap(
        lambda keys: st.fixed_dictionaries(
            {
                key: st.just(value) if isinstance(value, dict) else st.sampled_from([value, None])
                for key, value in keys.items()
            }
        )
    )


OVERLAY = st.fixed_dictionaries(
    {}, optional={name: with_nulls(section) for name, section in SECTIONS.items()}
)
FILES = st.builds(
    lambda base, overlays: base | overlays,
    BASE,
    st.one_of(
        st.just({}),
        st.dictionaries(st.sampled_from(["stage", "on", "1e3", "x-1"]), OVERLAY).map(
            lambda overlays: {"environments": {"prod": {}} | overlays}
        ),
    ),
)


@pytest.mark.slow
@given(FILES)
@settings(max_examples=30)
def test_output_round_trips(values):
    try:
        file = read(msgspec.json.encode(values).decode())
    except SpecError as error:
        assert "too small" in error.why  # noqa: PT017  the rest of what is generated holds
        return
    reparsed = specfile.read(show.render_annotated_yaml(file), source="shown")
    assert reparsed.base.spec == file.base.spec
    assert {name: deployment.spec for name, deployment in reparsed.environments.items()} == {
        name: deployment.spec for name, deployment in file.environments.items()
    }
    for name, deployment in file.environments.items():
        alone = specfile.read(show.render_annotated_yaml(file, name), source="shown")
        assert alone.base.spec == deployment.spec
        assert not alone.environments


def test_error_names_the_default_size_of_the_environment():
    with pytest.raises(SpecError) as exc_info:
        read("environments:\n  prod:\n    memory:\n      limit: 32Gi\n")
    assert "20Gi is too small" in exc_info.value.why
