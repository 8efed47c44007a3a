"""The changelog's step for the removed spellings: the old version accepts both, and the new one only the new."""

import pytest
from testing import old_release

from versions import NEW, OLD

pytestmark = pytest.mark.full

SETTINGS = [
    ("groups", "4", "raft-groups", "4"),
    ("election-timeout-ms", "325", "election-timeout", "325ms"),
    ("busy-poll-us", "0", "busy-poll", "off"),
    ("kafka-offsets-retention-secs", "604800", "kafka-offsets-retention", "604800s"),
    ("tier-flush-secs", "60", "tier-flush", "60s"),
    ("audit-retention-days", "0", "audit-retention", "infinite"),
    ("workers", "0", "workers", "auto"),
    ("token-limits", "sessions=0", "token-limits", "sessions=off"),
]


def check_config(version, folder, name, value):
    """Returns the results of the check for the setting as a flag and as a variable."""
    command = ["serve", "--check-config", "--data", folder / "data"]
    variable = f"MILLRACE_{name.upper().replace('-', '_')}"
    return [version.attempt(*command, f"--{name}", value), version.attempt(*command, environment={variable: value})]


@pytest.mark.parametrize(("old_name", "old_value", "new_name", "new_value"), SETTINGS)
def test_a_setting_can_be_respelled_before_the_upgrade(tmp_path, old_name, old_value, new_name, new_value):
    old_release.build()
    for result in check_config(OLD, tmp_path, old_name, old_value):
        assert result.returncode == 0, result
    for result in check_config(NEW, tmp_path, old_name, old_value):
        assert result.returncode > 0 and new_name in result.stderr.lower().replace("_", "-"), result
    for version in (OLD, NEW):
        for result in check_config(version, tmp_path, new_name, new_value):
            assert result.returncode == 0, result
