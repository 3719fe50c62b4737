"""Error messages for changes that the API server rejects."""

import pytest

from sturdis.access.kubernetes import errors
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.manifests import SERVICE, Ref

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(("manager", "option"), [("sturdis", "--abort"), ("helm", "--adopt")])
def test_service_that_was_moved_is_not_taken_over(manager, option):
    cause = {"field": ".spec.selector", "message": f'conflict with "{manager}" using v1'}
    response = {"details": {"causes": [cause]}}
    error = errors.request_rejected_error(
        status=errors.CONFLICT,
        answer=response,
        verb="patch",
        what=Ref(SERVICE, "redis"),
        commands=DEFAULT_COMMANDS,
    )
    assert option in error.do
    assert ("--adopt" in error.do) == (option == "--adopt")
