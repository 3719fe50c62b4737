"""Deprecated tables of log errors, superseded by the fields of `LogErrorKind`."""

from sturdis.health.doctor.logs.kinds import load_kinds

ON_SERVER = {
    kind.id: (*kind.same_as, *kind.explains)
    for kind in load_kinds().values()
    if kind.same_as or kind.explains
}

IN_QUEUES = {
    kind.id: tuple(kind.evidence_for) for kind in load_kinds().values() if kind.evidence_for
}
