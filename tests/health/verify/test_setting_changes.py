"""Run-time changes are inferred from the command statistics."""

import pytest

from sturdis.health.verify.setting_changes import CONFIG_SET_STAT, infer_changes


@pytest.mark.parametrize("rejected", [0, 1, 5])
@pytest.mark.parametrize("failed", [0, 2])
@pytest.mark.parametrize("successful", [0, 1])
def test_counts_only_successful_config_set_calls(successful, failed, rejected):
    line = f"calls={successful + failed},rejected_calls={rejected},failed_calls={failed}"
    assert infer_changes({CONFIG_SET_STAT: line}).made == bool(successful)
