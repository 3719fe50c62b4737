"""Collects the validation errors of an invalid config file."""

import pytest

from sturdis.errors import SpecError
from tests.support.spec_text import parse


def get_validation_errors(text: str) -> str:
    """Return the validation errors for `text`, one per line."""
    with pytest.raises(SpecError) as exc_info:
        parse(text, source="x.yaml")
    assert exc_info.value.code == "spec.invalid"
    assert exc_info.value.exit_status == 2
    return exc_info.value.why
