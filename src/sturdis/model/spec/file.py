"""Parses sturdis.yaml and reports all problems with their line numbers.

Validation has three stages, and each reports every problem it finds: YAML pitfalls (`yaml_lines`),
key and value formats (`schema`), and consistency between settings (`rules`).
"""

from collections.abc import Iterator, Mapping

from msgspec import Struct

from sturdis import errors
from sturdis.errors import SpecError, UsageError
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.spec import document, rules, schema, yaml_lines
from sturdis.model.spec import environments as spec_environments
from sturdis.model.spec.environments import ConfigTree, ResolvedSpec
from sturdis.model.spec.rules import RuleViolation
from sturdis.model.spec.yaml_lines import ParsedYaml, YamlProblem
from sturdis.text.units import pluralize

MAX_BYTES = yaml_lines.MAX_BYTES
"""Maximum size of a config file, in bytes."""


class SpecFile(Struct, frozen=True):
    """The content of a sturdis.yaml."""

    source: str
    """The file name shown in messages."""
    base: ResolvedSpec
    environments: Mapping[str, ResolvedSpec]
    overlays: Mapping[str, ConfigTree]
    """Each environment's overrides of the base configuration."""

    def get_deployment(self, environment: str | None) -> ResolvedSpec:
        """Return the deployment for an environment, or the base if `environment` is None.

        Raises:
            UsageError: The environment does not exist (`usage`).
        """
        if environment is None:
            return self.base
        if environment in self.environments:
            return self.environments[environment]
        suggestion = errors.closest(environment, self.environments)
        raise UsageError(
            "usage",
            f"{self.source} does not define the environment {environment!r}",
            why=f"it defines {', '.join(self.environments) or 'no environments'}",
            do=f"if you meant {suggestion}, pass --env {suggestion}"
            if suggestion
            else "pass one of the defined environments to --env, or remove the option",
        )


def read(text: str, *, source: str) -> SpecFile:
    """Parse config file contents. `source` is the file name shown in messages.

    Raises:
        SpecError: `spec.invalid`, with all problems and their lines.
        FormatError: `format.newer`.
    """
    parsed, problems = document.read(text, "config file", source=source)
    problems = problems or schema.find_problems(parsed)
    if not problems:
        file = SpecFile(
            source,
            spec_environments.resolve_base(parsed),
            spec_environments.resolve_environments(parsed),
            {
                name: spec_environments.build_overlay(parsed, name)
                for name in spec_environments.list_environment_names(parsed)
            },
        )
        problems = list(_iter_rule_problems(file, parsed))
        if not problems:
            return file
    count = pluralize(len(problems), "problem")
    raise SpecError(
        "spec.invalid",
        f"{count} in {source}",
        why="\n".join(map(str, sorted(problems)[: schema.MAX_PROBLEMS_SHOWN])),
        do=f"edit {source}. To list every setting with its description, run:\n"
        f"  {DEFAULT_COMMANDS.sturdis('spec show', '--spec', '/dev/null')}",
    )


def _iter_rule_problems(file: SpecFile, text: ParsedYaml) -> Iterator[YamlProblem]:
    """Yield the problems in the base config, then any that are specific to an environment."""
    names = tuple(file.environments)
    reported = set()
    for violation in _iter_violations(file.base, names):
        reported.add((violation.path, violation.what))
        what = f"{yaml_lines.format_key_path(violation.path)}: {violation.what}"
        yield YamlProblem(_find_violation_line(text, file.base, violation), what)
    for name, deployment in file.environments.items():
        for violation in _iter_violations(deployment, names):
            if (violation.path, violation.what) not in reported:
                what = _format_environment_violation(name, deployment, violation)
                yield YamlProblem(_find_violation_line(text, deployment, violation), what)


def _iter_violations(
    deployment: ResolvedSpec, environments: tuple[str, ...]
) -> Iterator[RuleViolation]:
    """Yield rule violations, including enabling the dashboard with the plain profile."""
    spec = deployment.spec
    yield from rules.find_violations(spec, environments)
    dashboard = deployment.find_origin(rules.DASHBOARD_PATH)
    profile = deployment.find_origin(("profile",))
    if spec.profile == "plain" and spec.monitoring.dashboard and dashboard and profile:
        # A plain environment silently drops a dashboard inherited from a full base, just like the
        # default one.
        is_inherited = profile[0].environment and not dashboard[0].environment
        if not is_inherited:
            yield rules.build_plain_profile_violation(rules.DASHBOARD_PATH, "the dashboard")


def _format_environment_violation(
    name: str, deployment: ResolvedSpec, violation: RuleViolation
) -> str:
    """Format a rule violation, including the environment name and key."""
    location = deployment.find_origin(violation.path)
    if location and location[0].environment:
        return f"{yaml_lines.format_key_path(location[1])}: {violation.what}"
    return f"in environment {name}, {yaml_lines.format_key_path(violation.path)}: {violation.what}"


def _find_violation_line(
    text: ParsedYaml, deployment: ResolvedSpec, violation: RuleViolation
) -> int:
    """Return the line of the first offending value, preferring environment overrides."""
    paths = (violation.path, *violation.others)
    locations = filter(None, map(deployment.find_origin, paths))
    for _origin, path in sorted(locations, key=lambda entry: not entry[0].environment):
        return text.get_line_number(path)
    return text.get_line_number(paths[-1])
