"""Decides which of a server's modules matter for its data and for its config file."""

from collections.abc import Iterable, Mapping

from sturdis.model.facts import Unavailable

BUILT_IN_MODULES = frozenset({"lua", "vectorset"})
"""Built-in features that are listed as modules, and store nothing outside of keys."""

BUNDLED_MODULES = frozenset({"ReJSON", "bf", "search", "timeseries"})
MIN_BUNDLED_MODULE_VERSION = 80_000
"""The first module version bundled with Redis 8. Unused bundled modules write no RDB data."""

MODULE_BY_KEY_TYPE = {
    "CMSk-TYPE": "bf",
    "MBbloom--": "bf",
    "MBbloomCF": "bf",
    "ReJSON-RL": "ReJSON",
    "TDIS-TYPE": "bf",
    "TSDB-TYPE": "timeseries",
    "TopK-TYPE": "bf",
    "vectorset": "vectorset",
}
"""Maps each key type to the bundled Redis 8 module that provides it."""


def find_required_modules(versions: Mapping[str, int], *, has_search_data: bool) -> list[str]:
    """Return the modules that may be needed to load a server's RDB, whichever keys it has.

    A bundled module is also needed if a key has one of its types. The caller must check that, with
    `MODULE_BY_KEY_TYPE`.

    Args:
        versions: The version of each loaded module.
        has_search_data: Whether the search module may have indexes.
    """
    unused = BUNDLED_MODULES - ({"search"} if has_search_data else set())
    return sorted(
        name
        for name, version in versions.items()
        if name not in BUILT_IN_MODULES
        and not (name in unused and version >= MIN_BUNDLED_MODULE_VERSION)
    )


def is_config_rewrite_safe(modules: Iterable[str] | Unavailable) -> bool:
    """Return whether a server with these modules is known to start after CONFIG REWRITE.

    The rewrite adds `loadmodule` for every external module. If the command line or an included file
    loads it too, as in the redis:8 image, the server aborts at startup (redis/redis#14404).
    """
    return not isinstance(modules, Unavailable) and BUILT_IN_MODULES.issuperset(modules)
