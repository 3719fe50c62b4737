"""Error messages for a pod that rejects its deployment's password."""

import pytest

from sturdis.access.kubernetes.pod import access_denied_error
from sturdis.model.render import objects
from sturdis.model.spec import Access, Spec
from tests.support.cluster_objects import COMMANDS, make_pod

pytestmark = pytest.mark.pure

OPEN = Spec()
CLOSED = Spec(access=Access(password_secret="logins"))


@pytest.mark.parametrize(
    ("spec", "started_by", "given", "what", "do"),
    [
        (
            CLOSED,
            CLOSED,
            True,
            "rejected the password for the user",
            "key sturdis-password of its Secret",
        ),
        (
            OPEN,
            OPEN,
            False,
            "but the config file does not specify a Secret",
            "set access.passwordSecret",
        ),
        (CLOSED, OPEN, False, "without the passwords in secret/logins", "sturdis apply"),
        (
            CLOSED,
            CLOSED,
            False,
            "a different password than the one now in secret/logins",
            "delete pod redis-0",
        ),
    ],
)
def test_rejected_password_is_explained_by_the_pods_configuration(
    spec, started_by, given, what, do
):
    deployment = objects.build_cluster_deployment(spec)
    error = access_denied_error(
        deployment=deployment,
        pod=make_pod(started_by),
        spec=spec,
        why="WRONGPASS",
        commands=COMMANDS,
        given=given,
    )
    assert what in error.what
    assert do in error.do
    assert error.why.startswith("WRONGPASS")
