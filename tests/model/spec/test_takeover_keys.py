"""The names that a takeover keeps cannot collide with the names that Sturdis renders."""

import pytest

from sturdis.errors import SpecError
from sturdis.model.manifests import get_ref
from sturdis.model.render import objects
from sturdis.model.spec import file as specfile

EVERYTHING = """
topology: sentinel
access: {passwordSecret: auth}
archive: {store: s3://jobs/prod}
tools: {image: 'sturdis:1'}
"""


def read(text):
    return specfile.read(text, source="sturdis.yaml")


def explain_refusal(text):
    with pytest.raises(SpecError) as raised:
        read(text)
    return raised.value.why


def test_service_name_cannot_be_another_rendered_service():
    manifests = objects.deployment(read(EVERYTHING).base.spec).values()
    names = {get_ref(item).name for item in manifests if item["kind"] == "Service"}
    assert len(names) > 4
    for name in names - {"redis-headless"}:
        assert "serviceName" in explain_refusal(f"{EVERYTHING}pod: {{serviceName: {name}}}")


def test_metrics_port_cannot_have_the_name_of_the_server_port():
    assert "portName" in explain_refusal("monitoring: {exporter: {portName: redis}}")
