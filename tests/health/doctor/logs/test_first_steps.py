"""Tests that a logged error only starts with a fix if the evidence confirms its cause."""

import io
import random

import pytest

from sturdis.access.local import ports
from sturdis.health.doctor.clients import CLIENT_FALLBACKS, ClientLibrary
from sturdis.health.doctor.logs import evidence, kinds
from sturdis.health.doctor.logs.run import examine_logs
from sturdis.model.explanation import Likelihood
from sturdis.model.steps import collect_steps

KINDS_WITH_CAUSES = [kind for kind in kinds.load_kinds().values() if kind.causes]


@pytest.mark.pure
@pytest.mark.parametrize("kind", KINDS_WITH_CAUSES, ids=lambda kind: kind.id)
def test_first_step_is_an_observation_unless_one_cause_is_confirmed(kind):
    generator = random.Random(kind.id)  # noqa: S311
    causes = {cause.why: cause for cause in kind.causes}
    names = [name for cause in kind.causes for name in (*cause.shown_by, *cause.ruled_out_by)]
    (observation,) = collect_steps(kind.check)
    assert "{may_empty}" not in observation.text
    for _ in range(50):
        facts = {name for name in names if generator.random() < 0.3}
        library = ClientLibrary(generator.choice([*CLIENT_FALLBACKS]))

        assessment = evidence.assess_error(kind, facts, library)

        for cause in assessment.causes:
            assert facts.isdisjoint(causes[cause.text].ruled_out_by)
        if assessment.steps[0] != observation:
            (cause,) = assessment.causes
            assert cause.likelihood is Likelihood.LIKELY
            assert facts.intersection(causes[cause.text].shown_by)


@pytest.mark.parametrize(
    "error",
    [
        "connect ECONNREFUSED 127.0.0.1:{port}",
        "connect ENOENT /run/redis.sock",
        "connect ETIMEDOUT",
        "getaddrinfo ENOTFOUND redis",
        "read ECONNRESET",
    ],
)
def test_first_step_is_about_the_server_if_sturdis_cannot_connect_either(error):
    port = ports.free_port()
    line = f"[ioredis] Unhandled error event: Error: {error.format(port=port)}\n"
    logs = [("app.log", io.BufferedReader(io.BytesIO(line.encode())))]

    (finding,) = examine_logs(logs, "app.log", f"redis://127.0.0.1:{port}").found

    assert finding.steps[0].text.startswith("check whether Redis is running")
    assert finding.explanation.causes[0].text.startswith("the server")
