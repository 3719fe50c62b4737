"""Shell completion for paths, drills, environments and kubectl contexts.

Nothing here connects to a server. Errors yield no candidates, since a message would be printed
into the user's command line.
"""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.errors import SturdisError

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

Completer = Callable[[click.Context, click.Parameter, str], list[str]]

COMPLETE_ENV_VAR = "_STURDIS_COMPLETE"
"""Environment variable set by the shell completion scripts when they run Sturdis."""

_PATH_PLACEHOLDERS = {"DIR", "DIR|ADDRESS", "FILE", "PATH", "STORE", "[STORE]"}


class _PathParamType(click.types.StringParamType):
    def shell_complete(
        self, _ctx: click.Context, _param: click.Parameter, incomplete: str
    ) -> "list[CompletionItem]":
        from click.shell_completion import CompletionItem

        return [CompletionItem(incomplete, type="file")]


def enable_path_completion(parameters: Iterable[click.Parameter]) -> None:
    """Enable filename completion for string parameters whose metavar denotes a path."""
    for parameter in parameters:
        if parameter.type is click.STRING and parameter.metavar in _PATH_PLACEHOLDERS:
            parameter.type = _PathParamType()


def _make_completer(names: Callable[[click.Context], Iterable[str]]) -> Completer:
    """Return a click completer that filters the result of `names` by the typed prefix."""

    def complete(ctx: click.Context, _parameter: click.Parameter, typed: str) -> list[str]:
        try:
            return [name for name in sorted(names(ctx)) if name.startswith(typed)]
        except (OSError, SturdisError):
            return []

    return complete


def _list_drills(_ctx: click.Context) -> Iterable[str]:
    from sturdis.drill import scenario_files

    return (path.stem for path in scenario_files.SCENARIOS_DIR.glob("*.yaml"))


def _list_environments(ctx: click.Context) -> Iterable[str]:
    from sturdis.model.spec import load

    spec_file = ctx.params.get("spec_file")
    if str(spec_file) == load.STDIN_PATH:
        return ()
    return load.load_spec_file(Path(spec_file) if spec_file else None).environments


def _list_contexts(_ctx: click.Context) -> Iterable[str]:
    from sturdis.access.kubernetes import kubeconfig

    return kubeconfig.list_contexts()


complete_drills = _make_completer(_list_drills)
complete_environments = _make_completer(_list_environments)
complete_contexts = _make_completer(_list_contexts)
