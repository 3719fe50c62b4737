"""`render`: compare a directory with the rendered files and write any changes."""

import dataclasses
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.local import files
from sturdis.deploy.gitops import chart, compose, guards, handwritten, topology, tree
from sturdis.deploy.gitops.tree import FileChange, RenderPlan
from sturdis.errors import OutputError, SpecError
from sturdis.model import formats
from sturdis.model.commands import Commands, shell_command
from sturdis.model.manifests import Manifest
from sturdis.model.render import objects, operators
from sturdis.model.render.network import access_warnings
from sturdis.model.render.objects import Source
from sturdis.model.render.operators import OperatorResources
from sturdis.model.spec import Spec
from sturdis.model.spec.file import SpecFile
from sturdis.model.spec.load import SHORT_SPEC_FILE, SPEC_FILE, STDIN, load_spec_file


def rendered_objects(
    spec_file: Path | None = None, environment: str | None = None
) -> tuple[Manifest, ...]:
    """Return the manifests for `environment`, or for the base deployment if it is None.

    Raises:
        SpecError: The spec cannot be read, or has problems.
        UsageError: `usage`: there is no such environment.
    """
    spec = load_spec_file(spec_file).get_deployment(environment).spec
    return tuple(objects.deployment(spec).values())


def operator_resources(
    form: str, spec_file: Path | None = None, environment: str | None = None
) -> OperatorResources:
    """Return the resources for an operator; `form` is a key of `operators.FORMS`.

    Raises:
        SpecError: The spec cannot be read, or has problems.
        UsageError: `usage`: there is no such environment, or the operator lacks something.
    """
    return operators.FORMS[form](load_spec_file(spec_file).get_deployment(environment).spec)


def render(
    folder: Path,
    *,
    spec_file: Path | None = None,
    environment: str | None = None,
    agree: Callable[[RenderPlan], None] | None = None,
    helm: bool = False,
    commands: Commands | None = None,
) -> RenderPlan:
    """Render the tree of a spec into `folder`, and return what that changes.

    Args:
        folder: The root of the tree, which need not exist yet.
        spec_file: The spec; None: sturdis.yaml in this folder, else the defaults.
        environment: The environment that the Application deploys; None: as in the spec.
        agree: Called before an edited file is overwritten, or a server is replaced by one that
            would not get its data; may raise to stop. None: nothing is written.
        helm: Whether to render a Helm chart instead.
        commands: How warnings spell commands for this spec; None: without options.

    Raises:
        SpecError: The spec cannot be read, has problems, or no repository is known; or Git
            cannot describe the work tree.
        UsageError: `usage`: there is no such environment.
        OutputError: `output.file`.
        FormatError: `format.newer`: a newer release rendered the tree; nothing is written.
    """
    file = load_spec_file(spec_file)
    if environment is not None:
        file = _deploying(file, environment)
    if helm:
        rendered, sums_path = chart.chart(file), chart.sums_path(file)
    else:
        rendered, sums_path = tree.tree(file, _source(file, folder)), tree.sums_path(file)
    plan = _plan(folder, file, rendered, sums_path=sums_path, commands=commands or Commands())
    if agree is not None:
        _carry_out(plan, folder, agree)
    return plan


def _plan(
    folder: Path, file: SpecFile, rendered: tree.Tree, sums_path: str, commands: Commands
) -> RenderPlan:
    existing, origin = _existing(folder, rendered, sums_path), _origin(file, folder)
    plan = tree.plan(
        folder=str(folder), rendered=rendered, sums_path=sums_path, found=existing, origin=origin
    )
    # A chart may be replacing a Kustomize tree in the same directory.
    policy_warnings = tree.narrowed_policies(file, _read(folder, tree.policy_paths(file)))
    topology_warnings = topology.warnings(file, existing, commands) if plan.changes else ()
    image_warnings = guards.too_old(
        *(deployment.spec for deployment in (file.base, *file.environments.values()))
    )
    plan = replace(
        plan,
        warnings=(
            *access_warnings(file.base.spec),
            *image_warnings,
            *policy_warnings,
            *topology_warnings,
        ),
    )
    plan = replace(plan, problems=(*plan.problems, *guards.removed_environments(plan)))
    recorded = tree.origin_of(existing.get(sums_path, ""))
    if plan.changes and origin and recorded not in ("", origin) and (folder / recorded).is_file():
        problem = (
            "these files were rendered from a different config file\n"
            f"pass --spec {os.path.relpath(folder / recorded)}"
        )
        plan = replace(plan, problems=(*plan.problems, problem))
    if sums_path not in existing:
        plan = guards.renamed(plan, origin, _neighbours(folder, sums_path))
    if sums_path not in existing and sums_path == tree.sums_path(file):
        plan = replace(plan, problems=(*plan.problems, *_takeover(folder, file, commands)))
    return guards.checked(plan, file, existing, rendered) if plan.changes else plan


def _takeover(folder: Path, file: SpecFile, commands: Commands) -> Iterable[str]:
    """Return the problems of rendering over a deployment that was written by hand."""
    environment = file.base.spec.gitops.environment if file.environments else None
    spec, root = file.get_deployment(environment).spec, f"{tree.APPS}/{file.base.spec.name}"
    paths = (path.relative_to(folder).as_posix() for path in folder.glob(f"{root}/**/*.y*ml"))
    commands = dataclasses.replace(
        commands, environment=environment, namespace=spec.namespace, spec_namespace=spec.namespace
    )
    return handwritten.problems(spec, _read(folder, [f"{root}.yaml", *paths]).values(), commands)


def _origin(file: SpecFile, folder: Path) -> str:
    """Return the config path relative to `folder`, or an empty string for piped input."""
    source = Path(file.source)
    if file.source == STDIN or (source.exists() and not source.is_file()):
        return ""
    if source.name == SHORT_SPEC_FILE or not source.exists():  # missing means the default config
        source = source.with_name(SPEC_FILE)
    try:
        path = Path(os.path.relpath(os.path.realpath(source), os.path.realpath(folder))).as_posix()
    except ValueError:  # on a different drive on Windows
        return ""
    return path if path.isprintable() else ""


def _neighbours(folder: Path, sums_path: str) -> dict[str, str]:
    """Map the directory of each sibling tree or chart to its checksum file's contents."""
    checksums = {}
    for path in sorted(folder.glob(f"{Path(sums_path).parent.parent}/*/{tree.SUMS}")):
        with suppress(OutputError):  # ignore errors in other deployments
            for text in _read(folder, [path.relative_to(folder).as_posix()]).values():
                checksums[path.parent.relative_to(folder).as_posix()] = text
    return checksums


def render_compose(
    folder: Path,
    spec: Spec,
    *,
    environment: str | None = None,
    agree: Callable[[RenderPlan], None] | None = None,
) -> RenderPlan:
    """Write compose.yaml into `folder` and return the changes. See `render` for `agree`.

    `environment` is the environment that `spec` was loaded for. It is recorded in the file so that
    a later render cannot drop it by accident.

    Raises:
        SpecError: `spec.invalid`: the spec has a setting that only a cluster provides.
        OutputError: `output.file`.
        FormatError: `format.newer`.
    """
    rendered = {tree.COMPOSE: compose.text(spec, environment)}
    existing = _existing(folder, rendered, compose.SUMS)
    others = [name for name in compose.SHADOWED if os.path.lexists(folder / name)]
    plan = replace(
        tree.plan(str(folder), rendered, compose.SUMS, existing),
        warnings=(*compose.warnings(spec), *map(compose.shadowing_warning, others)),
    )
    plan = compose.checked(plan, spec, environment, existing.get(tree.COMPOSE, ""))
    if agree is not None:
        _carry_out(plan, folder, agree)
    return plan


def _existing(folder: Path, rendered: tree.Tree, sums_path: str) -> dict[str, str]:
    """Read the existing files that belong to the current or previous render."""
    sums = _read(folder, [sums_path]).get(sums_path, "")
    formats.require_known(str(folder / sums_path), tree.format_version(sums))
    return _read(folder, tree.paths(rendered, sums_path, sums))


def _carry_out(plan: RenderPlan, folder: Path, confirm: Callable[[RenderPlan], None]) -> None:
    if plan.edited or plan.problems:
        confirm(plan)
    # Write the checksum file last, so that old files do not look edited after an interruption.
    for change in sorted(plan.changes, key=lambda change: change.path == plan.sums_path):
        _write(folder, change)


def _read(root: Path, paths: Iterable[str]) -> dict[str, str]:
    """Return the text of each existing file."""
    texts = {}
    for path in paths:
        file = root / path
        _refuse_links(root, file)
        try:
            texts[path] = file.read_bytes().decode(errors="surrogateescape")
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            raise _refused(file, "read", error) from error
    return texts


def _write(root: Path, change: FileChange) -> None:
    """Write or remove one file as planned, atomically."""
    file = root / change.path
    try:
        if change.new is None:
            file.unlink(missing_ok=True)
            with suppress(OSError):  # not empty
                file.parent.rmdir()
            return
        file.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _refused(file, "write", error) from error
    files.write_whole(str(file), change.new)


def _refuse_links(root: Path, file: Path) -> None:
    """Refuse symlinks in the tree: an untrusted branch could point them at any file.

    Raises:
        OutputError: `output.file`.
    """
    for part in (file, *file.parents):
        if part == root:
            return
        if os.path.islink(part):  # noqa: PTH114  a Path raises for a name that is too long
            raise OutputError(
                "output.file",
                f"{str(part)!r} is a symlink",
                why="following it could expose or overwrite files outside the output directory",
                do="choose another directory with -o DIR, or delete the symlink and render "
                "again:\n"
                f"  {shell_command('rm', str(part))}",
            )


def _refused(file: Path, action: str, error: OSError) -> OutputError:
    return OutputError(
        "output.file",
        f"cannot {action} the file {str(file)!r}",
        why=error.strerror or str(error),
        do="fix the problem, or choose another directory with -o DIR",
    )


def _deploying(file: SpecFile, environment: str) -> SpecFile:
    file.get_deployment(environment)  # raises if there is none
    spec = file.base.spec
    gitops = replace(spec.gitops, environment=environment)
    return replace(file, base=replace(file.base, spec=replace(spec, gitops=gitops)))


def _source(file: SpecFile, folder: Path) -> Source | None:
    """Return the repository and folder for the Argo CD Application; None if none is wanted."""
    if not file.base.spec.gitops.application:
        return None
    from sturdis.deploy.gitops.work_tree import work_tree_around

    work_tree = work_tree_around(folder)
    address = file.base.spec.gitops.repo_url or (work_tree.get_origin_url() if work_tree else None)
    if address is None:
        raise SpecError(
            "spec.no_repository",
            "cannot determine the Git repository for the Argo CD Application",
            why=f"{file.source} does not set gitops.repoURL, and {str(folder)!r} is not in a Git "
            "repository with a remote named origin",
            do="set gitops: {repoURL: ADDRESS} in sturdis.yaml, or add a remote with `git "
            "remote add origin ADDRESS`. If you do not use Argo CD, set gitops: "
            "{application: false}",
        )
    return Source(address, work_tree.folder if work_tree else "")
