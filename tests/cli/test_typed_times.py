"""A typed time selects the records that its writer means, or is refused."""

from harness.commands.client_command import Cli, address

#: 2020-01-01T00:00:00Z
NEW_YEAR_MS = 1_577_836_800_000
HOUR_MS = 3_600_000
PARIS = "CET-1CEST,M3.5.0,M10.5.0/3"


def test_a_time_selects_records_in_its_zone(target, stream):
    stream.append_records([{"body": str(hour), "timestamp": NEW_YEAR_MS + hour * HOUR_MS} for hour in range(-2, 3)])
    for zone, time, first in [
        (PARIS, "2020-01-01", "-1"),
        (PARIS, "2020-01-01T01:00:00+0100", "0"),
        (PARIS, "@1577836800", "0"),
        (PARIS, "@1577836800.001", "1"),
        ("UTC0", "2020-01-01 01:00:00", "1"),
    ]:
        assert Cli(target, TZ=zone).text("read", address(stream), "--since", time).split()[0] == first, time


def test_an_ambiguous_time_is_refused_with_a_remedy(target, stream):
    cli = Cli(target, TZ=PARIS)
    assert "`+01:00`" in cli.error("read", address(stream), "--since", "2020-01-01 01:00:00", status=2)
    for number in (1_577_836_800, 20200101):
        error = cli.error("read", address(stream), "--until", number, status=2)
        assert "@SECONDS" in error and "RFC 3339" in error
    assert "2020-01-01" in cli.error("read", address(stream), "--until", 2020, status=2)
