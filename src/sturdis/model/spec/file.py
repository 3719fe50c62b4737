"""Reads a sturdis.yaml, or reports every problem in it with its line.

Validation has three stages, and each reports every problem it finds: YAML pitfalls (`yaml_lines`),
key and value formats (`schema`), and consistency between settings (`rules`).
"""

from collections.abc import Iterator, Mapping

from msgspec import Struct

from sturdis import errors
from sturdis.errors import SpecError, UsageError
from sturdis.model.spec import Spec, document, rules, schema, yaml_lines
from sturdis.model.spec import environments as spec_environments
from sturdis.model.spec.environments import Deployment, Tree
from sturdis.model.spec.rules import Broken
from sturdis.model.spec.yaml_lines import Problem, Text
from sturdis.text.invocation import sturdis
from sturdis.text.units import counted

MAX_BYTES = yaml_lines.MAX_BYTES
"""Maximum size of a config file, in bytes."""


class SpecFile(Struct, frozen=True):
    """The content of a sturdis.yaml."""

    source: str
    """The name of the file in messages."""
    base: Deployment
    environments: Mapping[str, Deployment]
    overlays: Mapping[str, Tree]
    """The differences of each environment from the base."""

    def get_deployment(self, environment: str | None) -> Deployment:
        """Return the deployment for an environment, or the base if `environment` is None.

        Raises:
            UsageError: `usage`: there is no such environment.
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


def parse(text: str, *, source: str, environment: str | None = None) -> Spec:
    """Parse `text` and return the spec for `environment`, or the base spec if it is None.

    Raises:
        SpecError: `spec.invalid`, with all problems and their lines.
        UsageError: `usage`: there is no such environment.
    """
    return read(text, source=source).get_deployment(environment).spec


def read(text: str, *, source: str) -> SpecFile:
    """Parse the content of the file `source`.

    Raises:
        SpecError: `spec.invalid`, with all problems and their lines.
        FormatError: `format.newer`.
    """
    parsed, problems = document.read(text, "config file", source=source)
    problems = problems or schema.problems(parsed)
    if not problems:
        file = SpecFile(
            source,
            spec_environments.base(parsed),
            spec_environments.environments(parsed),
            {
                name: spec_environments.overlay(parsed, name)
                for name in spec_environments.names(parsed)
            },
        )
        problems = list(_broken_rules(file, parsed))
        if not problems:
            return file
    count = counted(len(problems), "problem")
    raise SpecError(
        "spec.invalid",
        f"{count} in {source}",
        why="\n".join(map(str, sorted(problems)[: schema.MOST_PROBLEMS])),
        do=f"edit {source}. To list every setting with its description, run:\n"
        f"  {sturdis()} spec show --spec /dev/null",
    )


def _broken_rules(file: SpecFile, text: Text) -> Iterator[Problem]:
    """Yield the problems in the base config, then any that are specific to an environment."""
    names = tuple(file.environments)
    reported = set()
    for violation in _broken(file.base, names):
        reported.add((violation.path, violation.what))
        what = f"{yaml_lines.dotted(violation.path)}: {violation.what}"
        yield Problem(_line(text, file.base, violation), what)
    for name, deployment in file.environments.items():
        for violation in _broken(deployment, names):
            if (violation.path, violation.what) not in reported:
                what = _in_environment(name, deployment, violation)
                yield Problem(_line(text, deployment, violation), what)


def _broken(deployment: Deployment, environments: tuple[str, ...]) -> Iterator[Broken]:
    """Yield rule violations, including enabling the dashboard with the plain profile."""
    spec = deployment.spec
    yield from rules.broken(spec, environments)
    dashboard, profile = (
        deployment.find_origin(rules.DASHBOARD),
        deployment.find_origin(("profile",)),
    )
    if spec.profile == "plain" and spec.monitoring.dashboard and dashboard and profile:
        # A plain environment silently drops a dashboard inherited from a full base, just like the
        # default one.
        is_inherited = profile[0].environment and not dashboard[0].environment
        if not is_inherited:
            yield rules.beyond_plain(rules.DASHBOARD, "the dashboard")


def _in_environment(name: str, deployment: Deployment, violation: Broken) -> str:
    """Return the message for a rule that an environment breaks, naming environment and key."""
    location = deployment.find_origin(violation.path)
    if location and location[0].environment:
        return f"{yaml_lines.dotted(location[1])}: {violation.what}"
    return f"in environment {name}, {yaml_lines.dotted(violation.path)}: {violation.what}"


def _line(text: Text, deployment: Deployment, violation: Broken) -> int:
    """Return the line of the first offending value, preferring environment overrides."""
    paths = (violation.path, *violation.others)
    locations = filter(None, map(deployment.find_origin, paths))
    for _origin, path in sorted(locations, key=lambda entry: not entry[0].environment):
        return text.get_line_number(path)
    return text.get_line_number(paths[-1])
