"""The Markdown tables and the SVG chart of a comparison. Both show every workload, whichever system wins it."""

import html
import statistics
import textwrap
import typing

from measurements.common import quantity


class Row(typing.NamedTuple):
    # "WORKLOAD.RESULT", as load/ names them.
    key: str
    title: str
    unit: str
    # The chart has only the main result of a workload.
    is_charted: bool = True

    @property
    def higher_is_better(self):
        return self.unit.endswith("/s")


def latency_rows(workload, title):
    return [Row(f"{workload}.p50_ms", f"{title}, p50", "ms", False), Row(f"{workload}.p99_ms", f"{title}, p99", "ms")]


MANY_STREAMS = [
    Row("spread.appends_per_second", "256 writers, 10,000 streams", "appends/s"),
    Row("spread.p99_ms", "Their latency, p99", "ms", False),
    Row("spread.cpu_us", "Server CPU time for each of their appends", "µs", False),
    Row("spread-4096.appends_per_second", "4,096 writers, 10,000 streams", "appends/s"),
    Row("spread-4096.p99_ms", "Their latency, p99", "ms", False),
    Row("memory.populated_mib", "Memory with 10,000 streams", "MiB"),
    *latency_rows("consumer", "Delivery from 10,000 streams"),
]
ONE_STREAM = [
    Row("writers.appends_per_second", "64 writers, one stream", "appends/s"),
    Row("sequential.p50_ms", "One append at a time, p50", "ms"),
]
LOW_RATE = latency_rows("scheduled-200", "200 appends per second")
HIGH_RATE = latency_rows("scheduled-1000", "1,000 appends per second")
ROWS = {
    "single": [
        *MANY_STREAMS,
        *latency_rows("fan-out", "Delivery to 1,000 readers"),
        *ONE_STREAM,
        *HIGH_RATE,
        Row("bulk.write_mib", "Bulk write", "MiB/s"),
        Row("bulk.read_mib", "Bulk read of recent records", "MiB/s"),
        Row("catch-up.interleaved_mib", "Cold read of one stream among 17", "MiB/s"),
        Row("catch-up.interleaved_ms", "Time for its 1,000 records", "ms", False),
        Row("memory.startup_mib", "Memory after startup", "MiB"),
    ],
    "cluster": [
        *MANY_STREAMS,
        *ONE_STREAM,
        *LOW_RATE,
        *HIGH_RATE,
        Row("failover.pause_seconds", "Pause when the leader is killed", "s"),
    ],
    "zones": [
        *LOW_RATE,
        *HIGH_RATE,
        Row("scheduled-1000.cpu_percent", "CPU usage of the proxy at that rate", "% of a core", False),
        *latency_rows("consumer-200", "10,000 streams, delivery at 200/s"),
    ],
}
TITLES = {"single": "One node", "cluster": "Three nodes", "zones": "Three nodes, {round_trip_ms:g} ms round trip"}

WIDTH, MARGIN, COLUMNS, LINE = 960, 20, 3, 20
PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH = 310, 128, 112
# The chart has its own background, so it is legible even if the page's theme differs from the system's.
STYLE = """
svg { --page: #fff; --text: #1b232c; --muted: #586574; --line: #dde3e9; --ours: #0b66c3; --other: #aab4c0 }
@media (prefers-color-scheme: dark) {
  svg { --page: #11161c; --text: #e4e9ef; --muted: #9aa7b5; --line: #2b3541; --ours: #4c9eeb; --other: #566374 }
}
text { font: 12px system-ui, sans-serif; fill: #1b232c; fill: var(--text) }
.page { fill: #fff; fill: var(--page); stroke: var(--line) }
.title { font-size: 18px; font-weight: 600 }
.group { font-size: 15px; font-weight: 600 }
.panel { font-size: 13px; font-weight: 600 }
.muted { fill: var(--muted) }
.ours { fill: #0b66c3; fill: var(--ours) }
.other { fill: #aab4c0; fill: var(--other) }
.rule { stroke: var(--line) }
.range { stroke: var(--text) }
"""


def markdown(results):
    tables = "\n".join(table(title, rows) for title, rows in measured_setups(results))
    legend = (
        "Higher is better for rates, and lower otherwise. The best median is bold, and the range is in parentheses."
    )
    notes = " ".join([legend, *footnotes(results)])
    failures = "".join(f"\n- Failed: {' '.join(failure.split())}" for failure in results["failures"])
    return f"{tables}\n{textwrap.fill(notes, 120)}\n{failures}"


def table(title, rows):
    columns = list(dict.fromkeys(name for _, samples in rows for name in samples))
    lines = [[title, "Unit", *columns], ["---"] * 2 + ["---:"] * len(columns)]
    for row, samples in rows:
        best = statistics.median(ranked(row, samples)[0][1])
        lines.append([row.title, row.unit, *(cell(samples.get(name), best) for name in columns)])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def svg(results):
    title = "Equal durability: every record is synced to disk before it is acknowledged"
    parts, top = [text(MARGIN, 34, title, "title")], 44
    for group, measured in measured_setups(results):
        rows = [(row, samples) for row, samples in measured if row.is_charted]
        parts += [text(MARGIN, top + 24, group, "group"), line(MARGIN, WIDTH - MARGIN, top + 32, "rule")]
        top += 36
        for first in range(0, len(rows), COLUMNS):
            band = rows[first : first + COLUMNS]
            for index, (row, samples) in enumerate(band):
                parts += panel(MARGIN + index * PANEL_WIDTH, top, row, samples)
            top += 48 + LINE * max(len(samples) for _, samples in band)
    for note in textwrap.wrap(" ".join(["Thin lines show the range.", *footnotes(results)]), 140):
        top += 17
        parts.append(text(MARGIN, top, note, "muted"))
    height = top + MARGIN
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">\n'
        f"<title>{title}</title>\n<style>{STYLE}</style>\n"
        f'<rect class="page" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8"/>\n'
        + "".join(f"{part}\n" for part in parts)
        + "</svg>\n"
    )


def panel(left, top, row, samples):
    """Returns the bars of one workload, with the best first. The scale is linear, and starts at zero."""
    parts = [
        text(left, top + 16, row.title, "panel"),
        text(left, top + 32, f"{row.unit}, {direction(row)} is better", "muted"),
    ]
    start, scale = left + LABEL_WIDTH, BAR_WIDTH / max(map(max, samples.values()))
    for index, (name, values) in enumerate(ranked(row, samples)):
        y, median = top + 41 + index * LINE, statistics.median(values)
        kind = "ours" if name.startswith("Millrace") else "other"
        parts += [
            text(left, y + 11, name),
            f'<rect class="{kind}" x="{start}" y="{y}" width="{max(median * scale, 1):.1f}" height="14" rx="2"/>',
            line(start + min(values) * scale, start + max(values) * scale, y + 7, "range"),
            text(start + max(values) * scale + 5, y + 11, quantity(median)),
        ]
    return parts


def measured_setups(results):
    """Yields the title of each setup that has results, and its rows with the values of each system."""
    for setup, samples in results["samples"].items():
        if rows := [(row, samples[row.key]) for row in ROWS[setup] if samples.get(row.key)]:
            yield TITLES[setup].format(**results.get("proxy", {})), rows


def ranked(row, samples):
    return sorted(samples.items(), key=lambda item: statistics.median(item[1]), reverse=row.higher_is_better)


def footnotes(results):
    machine = results["machine"]
    notes = [
        f"Medians of {results['repeat']} interleaved runs, with records of 1 KiB and Go clients.",
        f"All nodes and the client share one disk and {machine['cpus']} CPUs ({machine['cpu_model']}).",
        ", ".join(f"{name} {version}" for name, version in results["servers"].items()) + f"; {results['date']}.",
    ]
    notes.append(
        "With the Kafka API, the 10,000 streams are keys of one topic. In NATS, they are subjects of a few streams."
    )
    notes.append("S2's SDK has no consumer of many streams, and Redis has no quorum replication.")
    if proxy := results.get("proxy"):
        p50, p99 = quantity(proxy["p50_ms"]), quantity(proxy["p99_ms"])
        notes.append(f"A round trip through the delaying proxy alone takes {p50} ms at p50, and {p99} ms at p99.")
    if results["failures"]:
        notes.append(f"Failed measurements, which are not shown: {len(results['failures'])}.")
    return notes


def cell(values, best):
    if not values:
        return ""
    median = statistics.median(values)
    shown = f"**{quantity(median)}**" if median == best else quantity(median)
    return f"{shown} ({quantity(min(values))}-{quantity(max(values))})" if len(values) > 1 else shown


def direction(row):
    return "higher" if row.higher_is_better else "lower"


def text(x, y, content, kind=None):
    attribute = f' class="{kind}"' if kind else ""
    return f'<text{attribute} x="{x:.0f}" y="{y}">{html.escape(content)}</text>'


def line(left, right, y, kind):
    return f'<path class="{kind}" d="M{left:.1f} {y}H{right:.1f}"/>'
