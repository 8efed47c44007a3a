"""The Markdown table and the SVG chart of a comparison. Both show every workload, whichever system wins it."""

import html
import statistics
import textwrap
import typing


class Row(typing.NamedTuple):
    nodes: str
    key: str
    title: str
    unit: str
    higher_is_better: bool


ROWS = [
    Row("1", "p50_ms", "One append at a time, p50", "ms", False),
    Row("1", "p99_ms", "1,000 appends per second, p99", "ms", False),
    Row("1", "appends_per_second", "64 writers", "appends/s", True),
    Row("1", "write_mib", "Bulk write", "MiB/s", True),
    Row("1", "read_mib", "Bulk read of recent records", "MiB/s", True),
    Row("1", "interleaved_mib", "Cold read of one stream among 17", "MiB/s", True),
    Row("1", "resident_mib", "Memory after startup", "MiB", False),
    Row("3", "p50_ms", "One append at a time, p50", "ms", False),
    Row("3", "appends_per_second", "64 writers", "appends/s", True),
    Row("3", "pause_seconds", "Pause when the leader is killed", "s", False),
]
GROUPS = {"1": "One node", "3": "Three nodes"}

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
    rows = measured_rows(results)
    columns = list(dict.fromkeys(name for _, samples in rows for name in samples))
    lines = [["Workload", "Unit", "Better", *columns], ["---"] * 3 + ["---:"] * len(columns)]
    for row, samples in rows:
        best = statistics.median(ranked(row, samples)[0][1])
        cells = [cell(samples.get(name), best) for name in columns]
        lines.append([f"{GROUPS[row.nodes]}: {row.title[0].lower()}{row.title[1:]}", row.unit, direction(row), *cells])
    table = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    notes = " ".join(["The best median is bold, and the range is in parentheses.", *footnotes(results)])
    failures = "".join(f"\n- Failed: {' '.join(failure.split())}" for failure in results["failures"])
    return f"{table}\n{textwrap.fill(notes, 120)}\n{failures}"


def svg(results):
    title = "Equal durability: every record is synced to disk before it is acknowledged"
    parts, top = [text(MARGIN, 34, title, "title")], 44
    for nodes, group in GROUPS.items():
        rows = [(row, samples) for row, samples in measured_rows(results) if row.nodes == nodes]
        if not rows:
            continue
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
            text(start + max(values) * scale + 5, y + 11, number(median)),
        ]
    return parts


def measured_rows(results):
    """Returns each row that has results, with the values of each system."""
    rows = [(row, results["samples"].get(row.nodes, {}).get(row.key)) for row in ROWS]
    return [(row, samples) for row, samples in rows if samples]


def ranked(row, samples):
    return sorted(samples.items(), key=lambda item: statistics.median(item[1]), reverse=row.higher_is_better)


def footnotes(results):
    machine = results["machine"]
    notes = [
        f"Medians of {results['repeat']} interleaved runs, with records of 1 KiB in one stream and Go clients.",
        f"All nodes and the client share one disk and {machine['cpus']} CPUs ({machine['cpu_model']}).",
        ", ".join(f"{name} {version}" for name, version in results["servers"].items()) + f"; {results['date']}.",
    ]
    if "3" in results["samples"]:
        notes.append("Redis has no quorum replication, so it runs only as one node.")
    if results["failures"]:
        notes.append(f"Failed measurements, which are not shown: {len(results['failures'])}.")
    return notes


def cell(values, best):
    if not values:
        return ""
    median = statistics.median(values)
    shown = f"**{number(median)}**" if median == best else number(median)
    return f"{shown} ({number(min(values))}-{number(max(values))})" if len(values) > 1 else shown


def direction(row):
    return "higher" if row.higher_is_better else "lower"


def number(value):
    """Formats a number with at most three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.{0 if rounded >= 100 else 1 if rounded >= 10 else 2}f}"


def text(x, y, content, kind=None):
    attribute = f' class="{kind}"' if kind else ""
    return f'<text{attribute} x="{x:.0f}" y="{y}">{html.escape(content)}</text>'


def line(left, right, y, kind):
    return f'<path class="{kind}" d="M{left:.1f} {y}H{right:.1f}"/>'
