"""A wrong name or form of a setting, flag or value stops the command, and the message gives the right one."""

import shlex

import pytest

from run_tool import millrace


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("serve --check-config --groups 7", "'--raft-groups'"),
        ("serve --check-config --tier-flush-secs=5", "'--tier-flush'"),
        ("serve --check-config --kafka-session-timeout-ms-min 5", "'--kafka-session-timeout-min'"),
        ("serve --check-config --workers 0", "`auto`"),
        ("serve --check-config --token-limits sessions=0", "`sessions=off`"),
        ("group list", "'consumer-group'"),
        ("topic consume orders --group billing", "'--consumer-group'"),
        ("token issue reader --groups billing", "'--consumer-groups'"),
        ("cluster status --groups", "'--raft-groups'"),
        ("limit set --basin some-basin --appends-per-second 9 --burst-ms 50", "'--burst'"),
        ("limit set --basin some-basin --sessions 0", "`off`"),
        ("limit set --basin some-basin --bytes-per-second 0B", "`off`"),
        ("stream configure some-basin/stream --delete-on-empty 0s", "`off`"),
        ("restore --from backups --data data --shards 0", "`auto`"),
        ("doctor --timeout 15", "15s"),
        ("cluster dev --lag 500", "with a unit"),
        ("cluster dev kill 1", "127.0.0.11"),
    ],
)
def test_a_wrong_argument_is_refused_with_the_right_form(tmp_path, command, remedy):
    result = millrace(*shlex.split(command), cwd=tmp_path)
    assert result.returncode == 2 and remedy in result.stderr, result
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("command", ["serve --listen 0", "serve --check-config", "doctor", "drive list"])
def test_a_variable_that_resembles_a_setting_stops_the_command(tmp_path, command):
    result = millrace(*command.split(), environment={"MILLRACE_AUDIT_RETENTION_DAYS": "400"}, cwd=tmp_path)
    assert result.returncode == 2 and "did you mean MILLRACE_AUDIT_RETENTION?" in result.stderr, result
    assert not any(tmp_path.iterdir())
