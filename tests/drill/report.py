"""Formats the outcomes of the drill."""

import collections

from damage import KINDS
from trial import Outcome

HEADINGS = ["Kind", "Faults", "Lost with a copy", "Lost without", "Named", "Failed", "Operator", "Procedures"]
DETAIL_CHARACTERS_MAX = 700


def describe(outcome: Outcome) -> str:
    verdict = "FAILED" if outcome.has_failed else "operator" if outcome.remedies else "ok"
    details = [f"{remedy}: {reason}" for remedy, reason in outcome.remedies.items()] + outcome.defects
    if outcome.lost_with_copy or outcome.lost_without_copy:
        details.append(f"lost {outcome.lost_with_copy} records with another copy, {outcome.lost_without_copy} without")
    if details:
        details.insert(0, "steps: " + ", ".join(outcome.steps))
    lines = [" ".join(each.split())[:DETAIL_CHARACTERS_MAX] for each in details]
    title = f"{outcome.number:4} {verdict:8} {outcome.seconds:3.0f} s  {outcome.kind.name}, {outcome.fault}"
    return "\n       ".join([title, *lines])


def table(outcomes: list[Outcome]) -> str:
    """Returns a Markdown table with a row for each kind."""
    by_kind = {kind.name: [each for each in outcomes if each.kind is kind] for kind in KINDS} | {"all": outcomes}
    rows = [HEADINGS, *(_row(name, group) for name, group in by_kind.items() if group)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths, strict=True))} |" for row in rows)


def _row(name: str, outcomes: list[Outcome]) -> list[str]:
    counts = [
        len(outcomes),
        sum(each.lost_with_copy for each in outcomes),
        sum(each.lost_without_copy for each in outcomes),
        sum(each.named for each in outcomes),
        sum(each.has_failed for each in outcomes),
        sum(bool(each.remedies) for each in outcomes),
    ]
    remedies = collections.Counter(remedy for each in outcomes for remedy in each.remedies)
    return [name, *map(str, counts), ", ".join(f"{remedy} {count}" for remedy, count in remedies.items())]
