"""Reads logs and compares their errors with the server state, if a server is specified."""

import time
from collections.abc import Iterable, Sequence
from io import BufferedReader

from msgspec.structs import replace

from sturdis.access.reach.server import locate
from sturdis.errors import AccessError, ClusterError, SturdisError, TargetError
from sturdis.health.doctor.diagnosis import Diagnoses, accept, ranked
from sturdis.health.doctor.logs import files, findings, merging, observe
from sturdis.health.doctor.logs.scan import scan_all
from sturdis.model import ignore as ignoring
from sturdis.model.address import TARGET_VARIABLE
from sturdis.model.facts import Unseen
from sturdis.model.spec import Spec
from sturdis.model.target import TYPED, ClusterRequest, ResolvedTarget, TargetRequest
from sturdis.text.invocation import sturdis

NO_TARGET = ("target.none", "target.ambiguous")


def examine(
    logs: Iterable[tuple[str, BufferedReader]],
    title: str,
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    store: str | None = None,
    ignore: Sequence[str] = (),
    expect: Sequence[str] = (),
) -> Diagnoses:
    """Diagnose the logs, and also the server if one is available.

    Args:
        logs: The name and open file of each log. Files may be compressed or archived.
        title: The display name for the logs in the result.
        target: Same as in `doctor`. May be unreachable, as after a failed startup.
        spec: Same as in `doctor`.
        store: Same as in `doctor`. Requires a server.
        ignore: Same as in `doctor`.
        expect: Same as in `doctor`.

    Raises:
        UsageError: `usage`: the log cannot be read; or an address or a rule is invalid.
    """
    rules = ignoring.parse(ignore).plus(spec.ignore if spec else ())
    place, has_target = None, True
    if not isinstance(target, ClusterRequest):
        try:
            place = _named_place(locate(target, reads_only=True))
        except TargetError as error:
            if error.code not in NO_TARGET or store is not None:
                raise
            has_target = False
    scan = scan_all((log for name, file in logs for log in files.unpack(file, name)), place)
    if not has_target:
        return accept(_without_server(findings.judge(title, scan, now=time.time())), rules)
    from sturdis.health.doctor.run import doctor

    try:
        of_server = accept(doctor(target, spec, store=store, expect=expect), rules)
    except (TargetError, AccessError, ClusterError) as error:
        alone = findings.judge(title, scan, now=time.time())
        return accept(replace(alone, unseen=(*alone.unseen, _not_examined(error))), rules)
    is_named = place is not None or isinstance(target, ClusterRequest)
    server = observe.server_now(target, spec, of_server) if is_named else None
    # The rules apply before the merge, so accepting a server's finding does not hide the log's.
    of_log = accept(findings.judge(title, scan, server, time.time()), rules)
    return _combined(of_log, of_server, is_named=is_named)


def _named_place(located: ResolvedTarget) -> tuple[str, int] | None:
    """Return the host and port, or None if the user did not specify the server.

    An auto-detected server may be unrelated to the log.
    """
    is_named = located.origin in (TYPED, TARGET_VARIABLE)
    return (located.address.host.lower(), located.address.port) if is_named else None


def _without_server(of_log: Diagnoses) -> Diagnoses:
    again = f"also check the server and its queues:\n  {sturdis()} doctor ADDRESS --logs FILE"
    return replace(of_log, next_steps=(again,))


def _combined(of_log: Diagnoses, of_server: Diagnoses, *, is_named: bool) -> Diagnoses:
    if is_named:
        found, notes = merging.merged(of_log.found, of_server.found), []
    else:
        found = ranked((*of_server.found, *of_log.found))
        notes = [
            (
                "the log's errors were not compared with this server. If your application uses "
                "this server, pass its address on the command line"
            )
        ]
    return replace(
        of_server,
        target=f"{of_server.target}, and {of_log.target}",
        found=found,
        accepted=(*of_log.accepted, *of_server.accepted),
        accepted_unseen=(*of_log.accepted_unseen, *of_server.accepted_unseen),
        unseen=(*of_log.unseen, *of_server.unseen),
        notes=(*of_log.notes, *notes, *of_server.notes),
        other_errors=of_log.other_errors,
        timeline=(*of_server.timeline, *of_log.timeline),
        has_logs=True,
    )


def _not_examined(error: SturdisError) -> Unseen:
    return Unseen(f"the server was not checked: {error.what}: {error.why}", ("server",))
