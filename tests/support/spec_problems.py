"""What is told of a spec that is refused."""

import pytest

from sturdis.errors import SpecError
from sturdis.model.spec import file


def problems(text: str) -> str:
    """Give the problems of `text`, one a line."""
    with pytest.raises(SpecError) as refusal:
        file.parse(text, source="x.yaml")
    assert refusal.value.code == "spec.invalid"
    assert refusal.value.exit_status == 2
    return refusal.value.why
