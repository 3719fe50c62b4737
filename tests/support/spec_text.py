"""Parses the text of a config file."""

from sturdis.model.spec import Spec
from sturdis.model.spec.file import read


def parse(text: str, *, source: str, environment: str | None = None) -> Spec:
    """Parse `text` and return the spec for `environment`, or the base spec if it is None.

    Raises:
        SpecError: The config is invalid (`spec.invalid`). Lists all problems by line.
        UsageError: The environment does not exist (`usage`).
    """
    return read(text, source=source).get_deployment(environment).spec
