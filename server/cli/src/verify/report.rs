//! The report of a verification run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use history::{Append, Call, History, HistorySummary, HistoryViolation, Op, Outcome, Rejection};
use serde_json::{Value, json};

use super::clients::RunObservations;

/// Formats the operation counts by kind and outcome, the observations and the verdict.
pub(super) fn report(
    history: &History,
    observations: &RunObservations,
    verdict: &Result<HistorySummary, (String, Box<HistoryViolation>)>,
    elapsed: Duration,
) -> String {
    let mut out = String::new();
    write_report(&mut out, history, observations, verdict, elapsed).expect("writing to a String cannot fail");
    out
}

/// Returns the same facts as [`report`].
pub(super) fn json(
    history: &History,
    observations: &RunObservations,
    verdict: &Result<HistorySummary, (String, Box<HistoryViolation>)>,
    elapsed: Duration,
) -> Value {
    let row = |(kind, counts): (OperationKind, [u64; OUTCOMES.len()])| {
        let counts = OUTCOMES.into_iter().zip(counts.map(Value::from));
        counts.chain([("kind", kind.name().into())]).collect::<Value>()
    };
    let summary = verdict.as_ref().ok();
    let violation = verdict.as_ref().err();
    let violation = violation.map(|(stream, detail)| json!({ "stream": stream, "description": detail.to_string() }));
    json!({
        "operations": count_operations(history).into_iter().map(row).collect::<Value>(),
        "elapsed_secs": elapsed.as_secs_f64(),
        "longest_outage_secs": observations.outage_max.as_secs_f64(),
        "ended_early": observations.ended_early,
        "records": summary.map(|summary| summary.records),
        "records_read": summary.map(|summary| summary.records_read),
        "unknown_appends": summary.map(|summary| summary.unknown_found + summary.unknown_unseen),
        "unknown_appends_applied": summary.map(|summary| summary.unknown_found),
        "protocol_violations": observations.violations,
        "violation": violation,
    })
}

fn count_operations(history: &History) -> BTreeMap<OperationKind, [u64; OUTCOMES.len()]> {
    let mut kinds: BTreeMap<OperationKind, [u64; OUTCOMES.len()]> = BTreeMap::new();
    for op in history.streams().flat_map(|(_, stream)| stream.ops()) {
        kinds.entry(OperationKind::of(op.call())).or_default()[column(op)] += 1;
    }
    kinds
}

fn write_report(
    out: &mut String,
    history: &History,
    observations: &RunObservations,
    verdict: &Result<HistorySummary, (String, Box<HistoryViolation>)>,
    elapsed: Duration,
) -> std::fmt::Result {
    let kinds = count_operations(history);
    write!(out, "{:<22}", "operation")?;
    for name in OUTCOMES {
        write!(out, "{name:>16}")?;
    }
    writeln!(out)?;
    for (kind, counts) in &kinds {
        write!(out, "{:<22}", kind.name())?;
        for count in counts {
            write!(out, "{count:>16}")?;
        }
        writeln!(out)?;
    }
    let operations: u64 = kinds.values().flatten().sum();
    writeln!(
        out,
        "{operations} operations in {:.1} s; longest time without a response {:.2} s",
        elapsed.as_secs_f64(),
        observations.outage_max.as_secs_f64()
    )?;
    if let Some(reason) = observations.ended_early {
        writeln!(out, "ended early: {reason}")?;
    }
    for description in &observations.violations {
        writeln!(out, "PROTOCOL VIOLATION: {description}")?;
    }
    match verdict {
        Ok(summary) => {
            let found = summary.unknown_found;
            let unseen = summary.unknown_unseen;
            let streams = history.streams().count();
            writeln!(
                out,
                "{} records in {streams} streams, {} read; of {} appends with an unknown outcome, {found} were \
                 applied",
                summary.records,
                summary.records_read,
                found + unseen
            )?;
            let verdict_text =
                if observations.violations.is_empty() { "consistent" } else { "NOT CONSISTENT: protocol violations" };
            writeln!(out, "verdict: {verdict_text}")
        }
        Err((stream, violation)) => writeln!(out, "verdict: NOT CONSISTENT: stream {stream}\n{violation}"),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OperationKind {
    Append,
    AppendMatching,
    AppendFenced,
    Fence,
    Read,
    CheckTail,
}

impl OperationKind {
    fn of(call: &Call) -> Self {
        match call {
            Call::Append(Append { sets_fencing_token: Some(_), .. }) => Self::Fence,
            Call::Append(Append { fencing_token: Some(_), .. }) => Self::AppendFenced,
            Call::Append(Append { match_seq_num: Some(_), .. }) => Self::AppendMatching,
            Call::Append(_) => Self::Append,
            Call::Read { .. } => Self::Read,
            Call::CheckTail => Self::CheckTail,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Append => "append",
            Self::AppendMatching => "append, match_seq_num",
            Self::AppendFenced => "append, fencing token",
            Self::Fence => "fence command",
            Self::Read => "read",
            Self::CheckTail => "check-tail",
        }
    }
}

const OUTCOMES: [&str; 4] = ["ok", "condition", "rejected", "unknown"];

/// Returns the column of an operation in [`OUTCOMES`]. A read without a response counts as rejected, because it had no
/// effect.
fn column(op: &Op) -> usize {
    match op.outcome() {
        Some(Outcome::Appended(_) | Outcome::Read(_) | Outcome::Tail(_)) => 0,
        Some(Outcome::Rejected(Rejection::SeqNumMismatch { .. } | Rejection::FencingTokenMismatch { .. })) => 1,
        Some(Outcome::Rejected(Rejection::Other(_)) | Outcome::Failed) => 2,
        Some(Outcome::Unknown) | None => 3,
    }
}

#[cfg(test)]
mod tests {
    use history::{Ack, BodyHash};

    use super::*;

    fn history() -> History {
        let mut history = History::default();
        let stream = history.stream("s");
        let op = stream.start(0, Call::Append(Append::of([BodyHash::of(b"a")])));
        stream.finish(op, Outcome::Appended(Ack { start: 0, end: 1, tail: None }));
        stream.start(1, Call::Append(Append::of([BodyHash::of(b"b")])));
        history
    }

    fn new_observations(violations: &[&str]) -> RunObservations {
        let violations = violations.iter().map(|description| (*description).to_owned()).collect();
        RunObservations { outage_max: Duration::from_millis(1250), violations, ended_early: None }
    }

    fn printed(history: &History, observations: &RunObservations) -> String {
        report(history, observations, &history.check(), Duration::from_secs(2))
    }

    #[test]
    fn a_report_counts_by_kind_and_outcome() {
        let text = printed(&history(), &new_observations(&[]));
        let row = text.lines().nth(1).expect("a row").split_whitespace().collect::<Vec<_>>();
        assert_eq!(row, ["append", "1", "0", "0", "1"]);
        assert!(text.contains("2 operations in 2.0 s; longest time without a response 1.25 s"), "{text}");
        assert!(
            text.contains("1 records in 1 streams, 0 read; of 1 appends with an unknown outcome, 0 were applied"),
            "{text}"
        );
        assert!(text.ends_with("verdict: consistent\n"), "{text}");
    }

    #[test]
    fn report_ends_with_the_violation() {
        let text = printed(&history(), &new_observations(&["status 200, but the body does not contain an ack"]));
        assert!(text.ends_with("verdict: NOT CONSISTENT: protocol violations\n"), "{text}");
        let mut inconsistent = history();
        let op = inconsistent.stream("s").start(2, Call::CheckTail);
        inconsistent.stream("s").finish(op, Outcome::Tail(0));
        let text = printed(&inconsistent, &new_observations(&[]));
        assert!(text.contains("verdict: NOT CONSISTENT: stream s\ntail-not-below: "), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("  op ")).count(), 2, "{text}");
    }
}
