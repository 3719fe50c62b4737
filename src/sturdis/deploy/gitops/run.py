"""`render`: compare a directory with the rendered files and write any changes."""

import dataclasses
import functools
import os
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.local import files
from sturdis.deploy.gitops import (
    chart,
    compose,
    guards,
    handwritten,
    previous_render,
    topology,
    tree,
)
from sturdis.deploy.gitops.tree import FileChange, RenderPlan
from sturdis.errors import FormatError, OutputError, SpecError
from sturdis.model import formats
from sturdis.model.commands import Commands, shell_command
from sturdis.model.render import metadata, operators, passwords
from sturdis.model.render.objects import GitSource
from sturdis.model.render.operators import OperatorResources
from sturdis.model.render.passwords import Destination
from sturdis.model.spec import Spec
from sturdis.model.spec.environments import ResolvedSpec
from sturdis.model.spec.file import SpecFile
from sturdis.model.spec.load import ALTERNATE_SPEC_FILE, SPEC_FILE, STDIN_PATH, load_spec_file


def operator_resources(
    form: str, spec_file: Path | None = None, environment: str | None = None
) -> OperatorResources:
    """Return the resources for an operator; `form` is a key of `operators.RENDERERS`.

    Raises:
        SpecError: The config is unreadable or invalid.
        UsageError: `usage` if the environment does not exist, or the operator does not
            support the config.
    """
    return operators.RENDERERS[form](load_spec_file(spec_file).get_deployment(environment).spec)


def render(
    folder: Path,
    *,
    spec_file: Path | None = None,
    environment: str | None = None,
    confirm: Callable[[RenderPlan], None] | None = None,
    helm: bool = False,
    commands: Commands | None = None,
) -> RenderPlan:
    """Render a config into `folder` and return the changes.

    Args:
        folder: The output directory, which does not need to exist.
        spec_file: The config file. Defaults to ./sturdis.yaml, or the built-in
            defaults if that is missing.
        environment: The environment that the Application deploys. Defaults to the
            one set in the config.
        confirm: Called before overwriting an edited file, or making a change that would
            leave the server without its data. Can raise an exception to cancel. If
            None, nothing is written.
        helm: Whether to render a Helm chart instead.
        commands: Builds suggested commands for warnings. Defaults to no extra options.

    Raises:
        SpecError: The config is unreadable or invalid, the repository is unknown, a Git
            command failed, or the user has to choose whether there is a password.
        UsageError: `usage` if the environment does not exist.
        OutputError: `output.file`.
        FormatError: `format.newer` if a newer Sturdis rendered the tree. Nothing is
            written.
    """
    file = load_spec_file(spec_file)
    if environment is not None:
        file = _select_environment(file, environment)
    source = None if helm else _find_git_source(file, folder)
    sums_path = chart.checksum_file_path(file) if helm else tree.checksum_file_path(file)
    configured = file
    file, secret_advice = _choose_secrets(file, folder, sums_path)
    if helm:
        previous = _read_chart_records(folder, file.base.spec.name)
        pins_names = previous_render.has_pinned_names(file.base.spec.name, previous)
        secrets = previous_render.list_named_secrets(file.base.spec.name, previous)
        rendered = chart.render_chart(
            file, configured, pins_names=pins_names, named_secrets=secrets
        )
        secret_advice = [chart.SECRET_ADVICE for _advice in secret_advice]
    else:
        rendered = tree.render_tree(file, source)
    plan = _build_plan(folder, file, rendered, sums_path=sums_path, commands=commands or Commands())
    plan = replace(plan, warnings=(*secret_advice, *plan.warnings))
    if confirm is not None:
        _execute_plan(plan, folder, confirm)
    return plan


def _build_plan(
    folder: Path, file: SpecFile, rendered: tree.FileTree, sums_path: str, commands: Commands
) -> RenderPlan:
    existing = _read_existing_files(folder, rendered, sums_path)
    origin = _get_relative_spec_path(file, folder)
    plan = tree.plan_changes(
        folder=str(folder), rendered=rendered, sums_path=sums_path, found=existing, origin=origin
    )
    # A chart may be replacing a Kustomize tree in the same directory.
    policy_warnings = tree.check_network_policies(
        file, _read_files(folder, tree.policy_paths(file))
    )
    topology_warnings = (
        topology.iter_warnings(file, existing, commands, rendered) if plan.changes else ()
    )
    image_warnings = guards.check_image_versions(
        *(deployment.spec for deployment in (file.base, *file.environments.values()))
    )
    plan = replace(plan, warnings=(*image_warnings, *policy_warnings, *topology_warnings))
    if plan.changes:
        removed = guards.check_removed_environments(file.base.spec.name, existing, rendered)
        plan = replace(plan, problems=(*plan.problems, *removed))
    recorded = tree.parse_spec_path(existing.get(sums_path, ""))
    if plan.changes and origin and recorded not in ("", origin) and (folder / recorded).is_file():
        problem = (
            "these files were rendered from a different config file\n"
            f"pass --spec {os.path.relpath(folder / recorded)}"
        )
        plan = replace(plan, problems=(*plan.problems, problem))
    if sums_path not in existing:
        plan = guards.check_for_rename(plan, origin, _read_sibling_checksums(folder, sums_path))
        (other_path,) = {tree.checksum_file_path(file), chart.checksum_file_path(file)} - {
            sums_path
        }
        with suppress(OutputError, FormatError):  # this render does not touch those files
            other_files = _read_existing_files(folder, {}, other_path)
            plan = guards.check_other_form(plan, file, other_path.rpartition("/")[0], other_files)
    if sums_path not in existing and sums_path == tree.checksum_file_path(file):
        plan = replace(
            plan, problems=(*plan.problems, *_find_takeover_problems(folder, file, commands))
        )
    return guards.check_environments(plan, file, existing, rendered) if plan.changes else plan


def _choose_secrets(file: SpecFile, folder: Path, sums_path: str) -> tuple[SpecFile, list[str]]:
    """Return the config with each deployment's Secret, and the advice for creating new ones.

    Raises:
        SpecError: `spec.access`.
    """
    name = file.base.spec.name
    advice = []

    @functools.cache
    def read_destination() -> dict[str, str] | Destination:
        return _read_previous_render(folder, file, sums_path)

    def choose(deployment: ResolvedSpec, environment: str = "") -> ResolvedSpec:
        if deployment.spec.access.open or deployment.spec.access.password_secret:
            return deployment
        destination = read_destination()
        previous = (
            destination
            if isinstance(destination, Destination)
            else previous_render.find_secret(
                name, environment or chart.BASE_ENVIRONMENT, destination
            )
        )
        spec = passwords.choose_secret(deployment.spec, previous, environment)
        if isinstance(previous, Destination) and (environment or not file.environments):
            advice.append(passwords.format_secret_advice(spec, metadata.secret_name(spec)))
        return replace(deployment, spec=spec)

    # A chart with environments has no manifests for the base.
    has_base = not file.environments or sums_path == tree.checksum_file_path(file)
    base = choose(file.base) if has_base else file.base
    environments = {key: choose(item, key) for key, item in file.environments.items()}
    return replace(file, base=base, environments=environments), advice[:1]


def _read_previous_render(
    folder: Path, file: SpecFile, sums_path: str
) -> dict[str, str] | Destination:
    """Return the files that the output replaces. A chart can replace a tree, and the reverse."""
    if found := _read_existing_files(folder, {}, sums_path):
        return found
    spec = file.base.spec
    own = _read_unlisted_files(folder, spec.name)
    elsewhere = dict(_read_tracked_manifests(folder))
    if handwritten.find_location(spec, own.values(), elsewhere):
        return Destination.HANDWRITTEN
    if records := _read_chart_records(folder, spec.name):
        return records
    has_tree = f"{tree.APPS_DIR}/{spec.name}/{tree.BASE_STATEFUL_SET_PATH}" in own
    return own if has_tree else Destination.NEW


def _read_chart_records(folder: Path, name: str) -> dict[str, str]:
    """Read the files that describe a chart's environments, without relying on its checksum file."""
    root = f"{tree.CHARTS_DIR}/{name}"
    paths = [
        path.relative_to(folder).as_posix() for path in folder.glob(f"{root}/environments/*.yaml")
    ]
    files = _read_files(folder, [*paths, f"{root}/{chart.ENVIRONMENTS_FILENAME}"])
    return files and files | _read_files(folder, [f"{root}/values.yaml"])


def _read_unlisted_files(folder: Path, name: str) -> dict[str, str]:
    """Read the Application and all YAML in a tree, without relying on its checksum file."""
    root = f"{tree.APPS_DIR}/{name}"
    paths = (path.relative_to(folder).as_posix() for path in folder.glob(f"{root}/**/*.y*ml"))
    return _read_files(folder, [f"{root}.yaml", *paths])


def _find_takeover_problems(folder: Path, file: SpecFile, commands: Commands) -> Iterable[str]:
    """Return the problems caused by overwriting a handwritten deployment."""
    environment = file.base.spec.gitops.environment if file.environments else None
    spec = file.get_deployment(environment).spec
    commands = dataclasses.replace(
        commands, environment=environment, namespace=spec.namespace, spec_namespace=spec.namespace
    )
    texts = list(_read_unlisted_files(folder, spec.name).values())
    elsewhere = dict(_read_tracked_manifests(folder))
    yield from handwritten.find_problems(spec, texts, commands, elsewhere)
    if source := _find_git_source(file, folder):
        all_texts = [*texts, *elsewhere.values()]
        yield from handwritten.check_application(spec, all_texts, source.repo_url)


def _read_tracked_manifests(folder: Path) -> Iterable[tuple[str, str]]:
    """Yield the path and text of the files in Git that may deploy a server."""
    from sturdis.deploy.gitops.work_tree import find_work_tree

    paths: list[Path] = []
    with suppress(SpecError):  # Git is optional without an Application
        if os.path.isdir(folder) and (work_tree := find_work_tree(folder)):  # noqa: PTH112
            paths = work_tree.list_yaml_files()
    for path in paths:
        with suppress(OSError):
            text = "" if path.is_symlink() else path.read_text(errors="replace")
            is_kustomization = path.stem == "kustomization" or "fluxcd.io" in text
            if "StatefulSet" in text or "argoproj.io" in text or is_kustomization:
                yield path.relative_to(folder.resolve()).as_posix(), text


def _get_relative_spec_path(file: SpecFile, folder: Path) -> str:
    """Return the config path relative to `folder`, or an empty string for piped input."""
    source = Path(file.source)
    if file.source == STDIN_PATH or (source.exists() and not source.is_file()):
        return ""
    if (
        source.name == ALTERNATE_SPEC_FILE or not source.exists()
    ):  # missing means the default config
        source = source.with_name(SPEC_FILE)
    try:
        path = Path(os.path.relpath(os.path.realpath(source), os.path.realpath(folder))).as_posix()
    except ValueError:  # on a different drive on Windows
        return ""
    return path if path.isprintable() else ""


def _read_sibling_checksums(folder: Path, sums_path: str) -> dict[str, str]:
    """Map the directory of each sibling tree or chart to its checksum file's contents."""
    checksums = {}
    for path in sorted(folder.glob(f"{Path(sums_path).parent.parent}/*/{tree.CHECKSUM_FILENAME}")):
        with suppress(OutputError):  # ignore errors in other deployments
            for text in _read_files(folder, [path.relative_to(folder).as_posix()]).values():
                checksums[path.parent.relative_to(folder).as_posix()] = text
    return checksums


def render_compose(
    folder: Path,
    spec: Spec,
    *,
    environment: str | None = None,
    confirm: Callable[[RenderPlan], None] | None = None,
) -> RenderPlan:
    """Write compose.yaml into `folder` and return the changes. See `render` for `confirm`.

    `environment` is the environment that `spec` was loaded for. It is recorded in the file so that
    a later render cannot drop it by accident.

    Raises:
        SpecError: `spec.invalid` if the config uses a Kubernetes-only setting.
        OutputError: `output.file`.
        FormatError: `format.newer`.
    """
    rendered = {tree.COMPOSE_FILENAME: compose.render_yaml(spec, environment)}
    existing = _read_existing_files(folder, rendered, compose.CHECKSUM_FILENAME)
    others = [name for name in compose.SHADOWED_FILENAMES if os.path.lexists(folder / name)]
    plan = replace(
        tree.plan_changes(str(folder), rendered, compose.CHECKSUM_FILENAME, existing),
        warnings=(*compose.iter_warnings(spec), *map(compose.shadowing_warning, others)),
    )
    plan = compose.check_existing_file(
        plan, spec, environment, existing.get(tree.COMPOSE_FILENAME, "")
    )
    if confirm is not None:
        _execute_plan(plan, folder, confirm)
    return plan


def _read_existing_files(folder: Path, rendered: tree.FileTree, sums_path: str) -> dict[str, str]:
    """Read the existing files that belong to the current or previous render."""
    sums = _read_files(folder, [sums_path]).get(sums_path, "")
    newest = tree.get_format_version(sums_path)
    formats.require_known(str(folder / sums_path), tree.parse_format_version(sums), newest)
    return _read_files(folder, tree.list_managed_paths(rendered, sums_path, sums))


def _execute_plan(plan: RenderPlan, folder: Path, confirm: Callable[[RenderPlan], None]) -> None:
    if plan.edited or plan.problems:
        confirm(plan)
    # Write the checksum file last, so that old files do not look edited after an interruption.
    for change in sorted(plan.changes, key=lambda change: change.path == plan.sums_path):
        _apply_change(folder, change)


def _read_files(root: Path, paths: Iterable[str]) -> dict[str, str]:
    """Return the text of each existing file."""
    texts = {}
    for path in paths:
        file = root / path
        _reject_symlinks(root, file)
        try:
            texts[path] = file.read_bytes().decode(errors="surrogateescape")
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            raise _file_error(file, "read", error) from error
    return texts


def _apply_change(root: Path, change: FileChange) -> None:
    """Atomically write or remove a file."""
    file = root / change.path
    try:
        if change.new is None:
            file.unlink(missing_ok=True)
            with suppress(OSError):  # not empty
                file.parent.rmdir()
            return
        file.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _file_error(file, "write", error) from error
    files.write_atomically(str(file), change.new)


def _reject_symlinks(root: Path, file: Path) -> None:
    """Reject symlinks in the tree, since an untrusted branch could point them anywhere.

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


def _file_error(file: Path, action: str, error: OSError) -> OutputError:
    return OutputError(
        "output.file",
        f"cannot {action} the file {str(file)!r}",
        why=error.strerror or str(error),
        do="fix the problem, or choose another directory with -o DIR",
    )


def _select_environment(file: SpecFile, environment: str) -> SpecFile:
    file.get_deployment(environment)  # raises if the environment does not exist
    spec = file.base.spec
    gitops = replace(spec.gitops, environment=environment)
    return replace(file, base=replace(file.base, spec=replace(spec, gitops=gitops)))


def _find_git_source(file: SpecFile, folder: Path) -> GitSource | None:
    """Return the repository and path for the Argo CD Application, or None if disabled."""
    gitops = tree.get_application_spec(file).gitops
    if not gitops.application:
        return None
    from sturdis.deploy.gitops.work_tree import find_work_tree

    work_tree = find_work_tree(folder)
    address = gitops.repo_url or (work_tree.get_origin_url() if work_tree else None)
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
    branches = work_tree.list_branches() if work_tree and not gitops.repo_url else set()
    revision = _choose_revision(file, folder, branches)
    return GitSource(address, work_tree.folder if work_tree else "", revision)


def _choose_revision(file: SpecFile, folder: Path, branches: Collection[str]) -> str:
    """Return HEAD, the remote's default branch, if the default revision is not a branch there."""
    deployed = file.environments.get(file.base.spec.gitops.environment, file.base)
    if deployed.find_origin(("gitops", "revision")):
        return ""
    # A later render keeps the choice, because a clone in CI can lack any branch.
    path = f"{tree.APPS_DIR}/{file.base.spec.name}.yaml"
    previous = previous_render.get_revision(_read_files(folder, [path]).get(path, ""))
    is_missing = branches and deployed.spec.gitops.revision not in branches
    return "HEAD" if previous == "HEAD" or (is_missing and previous is None) else ""
