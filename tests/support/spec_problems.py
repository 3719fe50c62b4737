"""Collects the validation errors of an invalid config file."""

import pytest

from sturdis.errors import SpecError
from sturdis.model.spec import file


def problems(text: str) -> str:
    """Return the validation errors for `text`, one per line."""
    with pytest.raises(SpecError) as refusal:
        file.parse(text, source="x.yaml")
    assert refusal.value.code == "spec.invalid"
    assert refusal.value.exit_status == 2
    return refusal.value.why
