"""Known bugs and vulnerabilities of Redis and Valkey versions, and the recommended upgrades."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.servers import MIN_SUPPORTED_VERSION, Product, ServerVersion, Version


class ServerBug(Struct, frozen=True):
    """A known bug in a range of Redis or Valkey versions."""

    product: Product
    first: Version
    """The first version known to be affected."""
    fixed: Version | None
    """The first fixed version, or None if there is no fix yet."""
    what: str
    do: str
    """Advice on how to work around the bug."""
    reference: str
    """The project name and issue number."""
    costs_jobs: bool
    """Whether the bug can make BullMQ lose acknowledged jobs."""
    guarded: bool = False
    """Whether the startup AOF check protects against this bug."""


_TORN_WRITE_MESSAGE = (
    "if a crash interrupts a transaction, the second restart after it loses all later writes"
)
_TORN_WRITE_ADVICE = (
    f"use the Compose file or the manifests from `{DEFAULT_COMMANDS.sturdis('render')}`"
)

TORN_WRITE_FIX_VERSION = ServerVersion("valkey", (9, 1, 2))
"""The first version that recovers from a partly written transaction. Redis has no such fix."""

KNOWN_BUGS: Sequence[ServerBug] = (
    ServerBug(
        "redis",
        (6, 2, 0),
        MIN_SUPPORTED_VERSION,
        _TORN_WRITE_MESSAGE,
        _TORN_WRITE_ADVICE,
        "valkey#4342",
        costs_jobs=True,
    ),
    ServerBug(
        "redis",
        (7, 0, 0),
        None,
        _TORN_WRITE_MESSAGE,
        _TORN_WRITE_ADVICE,
        "valkey#4342",
        costs_jobs=True,
        guarded=True,
    ),
    ServerBug(
        product="valkey",
        first=(7, 2, 5),
        fixed=TORN_WRITE_FIX_VERSION.version,
        what=_TORN_WRITE_MESSAGE,
        do=_TORN_WRITE_ADVICE,
        reference="valkey#4342",
        costs_jobs=True,
        guarded=True,
    ),
    ServerBug(
        product="valkey",
        first=(8, 0, 1),
        fixed=None,
        what="WAITAOF returns before the fsync has finished",
        do="use appendfsync always if writes must be on disk",
        reference="redis#13793",
        costs_jobs=False,
    ),
    ServerBug(
        product="valkey",
        first=(9, 0, 0),
        fixed=None,
        what="valkey-check-aof rejects the base file that this version writes, "
        "and --fix empties it",
        do="never run valkey-check-aof --fix on the manifest",
        reference="valkey#4739",
        costs_jobs=False,
    ),
)
"""Known server bugs, reproduced on the test matrix and on Valkey 8.0.1 (WAITAOF)."""


def find_known_bugs(product: Product, version: Version) -> tuple[ServerBug, ...]:
    """Return the known bugs that affect a version."""
    return tuple(
        defect
        for defect in KNOWN_BUGS
        if defect.product == product
        and defect.first <= version
        and (defect.fixed is None or version < defect.fixed)
    )


class Vulnerability(Struct, frozen=True):
    """A vulnerability that lets clients run code on the server's machine."""

    product: Product
    name: str
    """The CVE ID, or the project's issue number if there is no CVE."""
    fixed: Mapping[tuple[int, int], int | None]
    """The first fixed patch version for each (major, minor) series, or None if never fixed."""
    source: str


VULNERABILITIES: Sequence[Vulnerability] = (
    Vulnerability(
        "redis", "CVE-2025-49844",
        {(6, 2): 20, (7, 0): None, (7, 2): 11, (7, 4): 6, (8, 0): 4, (8, 2): 2},
        "docker-library/official-images#20011",
    ),
    Vulnerability(  # later lines got this fix together with the next one
        "redis", "CVE-2026-25243", {(6, 2): 22, (7, 0): None},
        "docker-library/official-images#21383",
    ),
    Vulnerability(
        "redis", "CVE-2026-23479",
        {(7, 2): 14, (7, 4): 9, (8, 0): None, (8, 2): 6, (8, 4): 3, (8, 6): 3},
        "docker-library/official-images#21383",
    ),
    Vulnerability(
        "redis", "redis#15522",
        {
            (6, 2): 23, (7, 0): None, (7, 2): 15, (7, 4): 10, (8, 0): None, (8, 2): 8, (8, 4): 5,
            (8, 6): 5, (8, 8): 1,
        },
        "docker-library/official-images#21922",
    ),
    Vulnerability(
        "valkey", "CVE-2025-49844", {(7, 2): 11, (8, 0): 6, (8, 1): 4}, "BIT-valkey-2025-46818",
    ),
    Vulnerability(
        "valkey", "CVE-2026-23479", {(7, 2): 13, (8, 0): 9, (8, 1): 7, (9, 0): 4},
        "valkey#3631 to #3634",
    ),
    Vulnerability(
        "valkey", "CVE-2026-63639", {(7, 2): 14, (8, 0): 10, (8, 1): 9, (9, 0): 5, (9, 1): 1},
        "GHSA-mvcj-73cw-22m4",
    ),
)  # fmt: skip
"""The known code-execution vulnerabilities: docs/decisions/servers.md#vulnerabilities.

Known release series that are not listed in an entry were never affected."""

RECOMMENDED_VERSIONS: dict[Product, tuple[Version, ...]] = {
    "redis": (
        (6, 2, 24), (7, 2, 16), (7, 4, 11), (8, 2, 10), (8, 4, 6), (8, 6, 7), (8, 8, 3), (8, 10, 2),
    ),
    "valkey": ((7, 2, 17), (8, 0, 14), (8, 1, 13), (9, 0, 9), (9, 1, 5)),
}  # fmt: skip
"""The latest known patch version of each maintained series, oldest first."""


def find_recommended_upgrade(release: ServerVersion) -> ServerVersion | None:
    """Return the nearest recommended version that can read this version's data, if any."""
    oldest = max(release.version, MIN_SUPPORTED_VERSION)  # an older one would need a second upgrade
    newer_versions = (
        version for version in RECOMMENDED_VERSIONS[release.product] if version >= oldest
    )
    return next((ServerVersion(release.product, version) for version in newer_versions), None)


def find_vulnerabilities(release: ServerVersion) -> tuple[Vulnerability, ...]:
    """Return a version's known vulnerabilities, or an empty tuple if its series is unknown."""
    line = release.version[:2]
    patch = release.version[2]
    return tuple(
        vulnerability
        for vulnerability in VULNERABILITIES
        if vulnerability.product == release.product
        and line in vulnerability.fixed
        and ((fixed := vulnerability.fixed[line]) is None or patch < fixed)
    )
