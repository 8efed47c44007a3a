"""Checks the alert rules in deploy/ with promtool."""

import pytest

from harness.commands.external import run


def test_alert_rules_are_valid():
    run("promtool", "check", "rules", "deploy/alerts.yml")


@pytest.mark.full
def test_alert_rules_fire_only_for_their_conditions():
    run("promtool", "test", "rules", "tests/alerts/alerts_test.yml")
