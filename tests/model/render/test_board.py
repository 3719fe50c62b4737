"""Tests for the bull-board manifests: network access, permissions and passwords."""

import json
import re

import pytest

from sturdis.errors import SpecError
from sturdis.model.manifests import DEPLOYMENT, NETWORK_POLICY, SERVICE
from sturdis.model.render import objects
from sturdis.model.spec import file as specfile
from sturdis.queues import board
from tests.tiers import ROOT

pytestmark = pytest.mark.pure

BOARD = "board: {image: 'board:1', passwordSecret: page%s}"


def render_board(more="", access=""):
    text = f"monitoring: {{{BOARD % more}}}\n{access}"
    manifests = objects.deployment(specfile.read(text, source="sturdis.yaml").base.spec)
    return {name: item for name, item in manifests.items() if name.startswith("board-")}, manifests


def read_board_settings(page):
    (container,) = page["board-deployment.yaml"]["spec"]["template"]["spec"]["containers"]
    return json.loads(container["env"][0]["value"])


def test_server_services_do_not_select_the_board():
    page, manifests = render_board()
    deployment = page["board-deployment.yaml"]
    assert deployment["kind"] == DEPLOYMENT.kind
    labels = deployment["spec"]["template"]["metadata"]["labels"].items()
    selecting = {
        item["metadata"]["name"]
        for item in manifests.values()
        if item["kind"] == SERVICE.kind and item["spec"]["selector"].items() <= labels
    }
    assert selecting == {"redis-board"}


def test_board_is_read_only_by_default():
    assert not read_board_settings(render_board()[0])["writes"]
    assert read_board_settings(render_board(", write: true")[0])["writes"]


def test_board_knows_its_ingress_path():
    page, _manifests = render_board(", url: 'https://tools.example/jobs/'")
    assert read_board_settings(page)["path"] == "/jobs"


def test_board_admits_the_same_clients_as_the_server():
    page, manifests = render_board(access="access: {networkPolicy: true, clientNamespaces: [apps]}")
    policy = page["board-networkpolicy.yaml"]
    assert policy["kind"] == NETWORK_POLICY.kind
    server = manifests["networkpolicy.yaml"]["spec"]["ingress"][0]
    assert policy["spec"]["ingress"][0]["from"] == server["from"]
    labels = page["board-deployment.yaml"]["spec"]["template"]["metadata"]["labels"]
    admitted = server["from"][0]["podSelector"]["matchLabels"]
    assert admitted.items() <= labels.items()


@pytest.mark.parametrize(
    "board", ["{image: 'board:1'}", "{write: true}", "{image: 'board', passwordSecret: page}"]
)
def test_board_requires_pinned_image_and_password(board):
    with pytest.raises(SpecError):
        specfile.read(f"monitoring: {{board: {board}}}", source="sturdis.yaml")


def test_documented_image_has_the_packages_that_are_tested():
    (build,) = re.findall(
        r"```Dockerfile\n(.*?)```", (ROOT / "docs/board.md").read_text(), re.DOTALL
    )
    pinned = dict(re.findall(r" (@?[\w/-]+)@([\d.]+)", build))
    lock = json.loads((ROOT / "tests/bullmq/package-lock.json").read_text())["packages"]
    assert pinned == {
        name: lock[f"node_modules/{name}"]["version"] for name in board.INSTALL_COMMAND[2:]
    }
