//! The benchmark report, as a terminal table and as JSON.
//!
//! A row summarizes the repetitions of one measurement. Its value is their median. Its latency percentiles come from
//! their merged histograms, because an average of percentiles is not a percentile.

mod warnings;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::Serialize;
use serde_json::{Value, json};

use crate::args::Scenario;
use crate::baseline::{self, Survey};
use crate::machine::Machine;
use crate::recorder::StopReason;
use crate::scenario::Measurement;
use crate::server_description::ServerDescription;
use crate::settings::{Protocol, Settings};
use crate::stats::{Latencies, LatencySummary, Percentile, Spread, ratio};
use crate::sweep::Curve;
use crate::table::{self, number, optional_number};
use crate::unit::{Better, Unit};

/// The build of the load generator. Results record it so that they can be compared across versions.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Program {
    /// The program's version.
    pub version: &'static str,
    /// The commit from which the program was built.
    pub commit: &'static str,
    /// False for a development build, which is too slow for measurements.
    pub optimised: bool,
}

/// The circumstances of a run.
#[derive(Debug)]
pub(crate) struct RunDescription {
    pub(crate) program: Program,
    pub(crate) command_line: String,
    pub(crate) machine: Machine,
    pub(crate) server: ServerDescription,
    pub(crate) is_server_temporary: bool,
    /// The startup banner of a temporary single server.
    pub(crate) server_banner: Option<Vec<String>>,
    /// True if a drive of the temporary server is in memory.
    pub(crate) has_drive_in_memory: bool,
    /// The number of Raft groups that have held an election during the run. It is known only at the end.
    pub(crate) groups_with_elections: usize,
    /// The raw baselines at the start and at the end. Only a run with an HTML report measures them.
    pub(crate) surveys: Vec<Survey>,
}

/// All repetitions of one measurement. Invariant: there is at least one, and all have the same name.
#[derive(Debug, Serialize)]
pub(crate) struct ReportRow {
    name: String,
    /// The description of the scenario.
    description: String,
    unit: Unit,
    /// The direction in which the value and the ratio improve.
    better: Better,
    value: Spread,
    baseline: Option<Spread>,
    /// The value divided by the baseline of the same repetition.
    ratio: Option<Spread>,
    /// True if latency was measured from scheduled send times.
    open_loop: bool,
    /// The percentiles of the merged histograms.
    latency: Option<LatencySummary>,
    percentiles: Vec<Percentile>,
    sweep: Option<Curve>,
    /// The variation of three percentiles between the repetitions.
    p50_us: Option<Spread>,
    p99_us: Option<Spread>,
    p999_us: Option<Spread>,
    failures: u64,
    /// The direction in which each extra value improves, for those that have one.
    extra_better: BTreeMap<String, Better>,
    repetitions: Vec<Measurement>,
}

impl ReportRow {
    fn from_repetitions(repetitions: Vec<Measurement>) -> Self {
        let first = repetitions.first().expect("a row has a repetition");
        let quantile = |which: fn(&LatencySummary) -> f64| {
            Spread::of(repetitions.iter().filter_map(|m| m.latency.as_ref().map(which)))
        };
        let merged = Latencies::merged(repetitions.iter().filter(|m| m.latency.is_some()).map(|m| &m.distribution));
        Self {
            name: first.name.clone(),
            description: String::new(),
            unit: first.unit,
            better: first.unit.better,
            value: Spread::of(repetitions.iter().map(|m| m.value)).expect("a row has a repetition"),
            baseline: Spread::of(repetitions.iter().filter_map(|m| m.baseline.as_ref().map(|baseline| baseline.value))),
            ratio: Spread::of(repetitions.iter().filter_map(|m| ratio(m.value, m.baseline.as_ref()?.value))),
            open_loop: repetitions.iter().any(|m| !m.percentiles.is_empty()),
            latency: merged.summary(),
            percentiles: merged.percentiles(),
            sweep: Curve::merge(repetitions.iter().flat_map(|m| &m.steps)),
            p50_us: quantile(|latency| latency.p50_us),
            p99_us: quantile(|latency| latency.p99_us),
            p999_us: quantile(|latency| latency.p999_us),
            failures: repetitions.iter().map(|m| m.failures).sum(),
            extra_better: repetitions
                .iter()
                .flat_map(|measure| measure.extra.keys())
                .map(|name| (name.clone(), Better::of_extra(name)))
                .filter(|(_, better)| *better != Better::Neither)
                .collect(),
            repetitions,
        }
    }

    /// Returns the extra value with this name of each repetition that has it.
    fn extra(&self, name: &'static str) -> impl Iterator<Item = f64> {
        self.repetitions.iter().filter_map(move |measure| measure.extra.get(name).copied())
    }

    fn cells(&self) -> [String; COLUMNS] {
        [
            self.name.clone(),
            number(self.value.median),
            self.unit.name.to_owned(),
            self.better.label().to_owned(),
            optional_number(self.baseline.map(|baseline| baseline.median)),
            self.ratio.map_or_else(|| "-".to_owned(), |s| format!("{:.2}", s.median)),
            optional_number(self.latency.map(|latency| latency.p50_us)),
            optional_number(self.latency.map(|latency| latency.p99_us)),
            optional_number(self.latency.map(|latency| latency.p999_us)),
            format!("{} (+-{:.0} %)", self.repetitions.len(), self.value.relative() * 50.0),
            self.failures.to_string(),
        ]
    }

    /// Formats the last repetition's baseline and extra values, and the failures of all repetitions.
    fn notes(&self) -> String {
        let last = self.repetitions.last().expect("a row has a repetition");
        let mut notes = self.sweep.as_ref().map(sweep_table).unwrap_or_default();
        if let Some(baseline) = &last.baseline {
            let _ = writeln!(notes, "baseline: {}", baseline.description);
        }
        for (better, heading) in EXTRA_HEADINGS {
            let extra: Vec<String> = last
                .extra
                .iter()
                .filter(|(name, _)| !matches!(name.as_str(), "operations" | "seconds"))
                .filter(|(name, _)| Better::of_extra(name) == better)
                .map(|(name, value)| format!("{name} {}", number(*value)))
                .collect();
            if !extra.is_empty() {
                let _ = writeln!(notes, "  {heading}{}", extra.join(", "));
            }
        }
        for measure in &self.repetitions {
            for (kind, count) in &measure.failure_kinds {
                let _ = writeln!(notes, "  FAILED {count} x {kind}");
            }
        }
        notes
    }
}

/// The rows of the run so far.
#[derive(Debug, Default)]
pub(crate) struct Report {
    rows: Vec<ReportRow>,
}

impl Report {
    /// Adds the repetitions of one scenario, in execution order, and returns the new rows as text.
    pub(crate) fn add(&mut self, scenario: Scenario, measures: Vec<Measurement>) -> String {
        let mut names: Vec<String> = Vec::new();
        for measure in &measures {
            if !names.contains(&measure.name) {
                names.push(measure.name.clone());
            }
        }
        let first_new = self.rows.len();
        for name in names {
            let row = ReportRow::from_repetitions(measures.iter().filter(|m| m.name == name).cloned().collect());
            self.rows.push(ReportRow { description: scenario.description(), ..row });
        }
        let mut text = table(&self.rows[first_new..]);
        for row in &self.rows[first_new..] {
            let notes = row.notes();
            if !notes.is_empty() {
                let _ = write!(text, "{}:\n{notes}", row.name);
            }
        }
        text
    }

    pub(crate) fn table(&self) -> String {
        table(&self.rows)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn failures(&self) -> u64 {
        self.rows.iter().map(|row| row.failures).sum()
    }

    /// Returns the reasons to distrust the results.
    pub(crate) fn warnings(
        &self,
        run: &RunDescription,
        settings: &Settings,
        stopped: Option<StopReason>,
    ) -> Vec<String> {
        [warnings::of_run(run, settings, stopped), warnings::of_server(run, settings), warnings::of_rows(&self.rows)]
            .concat()
    }

    pub(crate) fn json(&self, run: &RunDescription, settings: &Settings, stopped: Option<StopReason>) -> Value {
        let mut server = run.server.json();
        server["temporary"] = json!(run.is_server_temporary);
        server["banner"] = json!(run.server_banner);
        json!({
            "program": run.program,
            "command_line": run.command_line,
            "machine": run.machine,
            "server": server,
            "settings": settings_json(settings),
            "baselines": { "surveys": run.surveys, "sync_percentiles": baseline::sync_percentiles(&run.surveys) },
            "interrupted": stopped == Some(StopReason::Interrupted),
            "unreachable": stopped == Some(StopReason::Unreachable),
            "failures": self.failures(),
            "warnings": self.warnings(run, settings, stopped),
            "rows": self.rows,
        })
    }
}

fn settings_json(settings: &Settings) -> Value {
    let name = |protocol| match protocol {
        Protocol::Http1 => "http/1.1",
        Protocol::Http2 => "http/2",
        Protocol::Grpc => "grpc",
        Protocol::IdempotentGrpc => "grpc, idempotent",
    };
    json!({
        "endpoint": settings.endpoint.authority,
        "repeat": settings.repeat,
        "warmup_seconds": settings.warmup.as_secs_f64(),
        "duration_seconds": settings.duration.as_secs_f64(),
        "threads": settings.threads,
        "concurrency": settings.concurrency,
        "record_bytes": settings.record_bytes,
        "streams": settings.streams,
        "active_streams": settings.active_streams,
        "rate": settings.rate,
        "tls": settings.endpoint.is_tls(),
        "unary": name(settings.unary),
        "session": name(settings.session),
        "catch_up_bytes": settings.catch_up_bytes,
        "tails": settings.tails,
        "kafka_topic_config": settings.kafka.as_ref().map(|cluster| &cluster.topic_config),
        "quick": settings.quick,
    })
}

fn table(rows: &[ReportRow]) -> String {
    table::table(HEADINGS, &[0, 2, 3], rows.iter().map(ReportRow::cells))
}

fn sweep_table(curve: &Curve) -> String {
    let rows = curve.points.iter().enumerate().map(|(index, point)| {
        let note = match point.sustained {
            true if curve.knee == Some(index) => "knee",
            true => "",
            false => "not sustained",
        };
        let p50 = number(point.latency.p50_us);
        let p99 = number(point.latency.p99_us);
        [point.offered.to_string(), number(point.achieved), p50, p99, note.to_owned()]
    });
    table::table(["  offered/s", "achieved/s", "p50 us", "p99 us", ""], &[4], rows)
}

const COLUMNS: usize = 11;
const HEADINGS: [&str; COLUMNS] = [
    "scenario",
    "value",
    "unit",
    "better",
    "baseline",
    "ratio",
    "p50 us",
    "p99 us",
    "p99.9 us",
    "repetitions",
    "failed",
];
const EXTRA_HEADINGS: [(Better, &str); 3] =
    [(Better::Higher, "higher is better: "), (Better::Lower, "lower is better: "), (Better::Neither, "")];
/// Printed after the final table.
pub(crate) const LEGEND: &str = "value = median of the repetitions; ratio = value / baseline; `better` covers both.\n\
                                 Percentiles come from the merged histograms of all repetitions.";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::baseline::Baseline;
    use crate::stats::Distribution;

    fn measure(name: &str, value: f64, baseline: f64) -> Measurement {
        Measurement {
            baseline: Some(Baseline { description: "sync".into(), value: baseline, unit: "us" }),
            failures: 1,
            ..Measurement::new(name, value, Unit::MICROSECONDS)
        }
    }

    #[test]
    fn ratio_is_the_median_of_per_repetition_ratios() {
        let row = ReportRow::from_repetitions(vec![
            measure("a", 10.0, 10.0),
            measure("a", 40.0, 20.0),
            measure("a", 30.0, 10.0),
        ]);
        assert_eq!(row.value, Spread { median: 30.0, min: 10.0, max: 40.0 });
        assert_eq!(row.ratio, Some(Spread { median: 2.0, min: 1.0, max: 3.0 }));
        assert_eq!(row.failures, 3);
    }

    #[test]
    fn each_measurement_name_becomes_one_row_in_order() {
        let mut report = Report::default();
        let text =
            report.add(Scenario::Null, vec![measure("b", 1.0, 1.0), measure("a", 2.0, 1.0), measure("b", 3.0, 1.0)]);
        assert_eq!(report.rows.iter().map(|row| row.name.as_str()).collect::<Vec<_>>(), ["b", "a"]);
        assert_eq!(report.failures(), 3);
        assert!(text.contains("2 (+-50 %)"), "{text}");
    }

    #[test]
    fn every_result_states_whether_higher_or_lower_is_better() {
        let mut report = Report::default();
        let slow = measure("latency", 1.0, 1.0).with_extra("server_cpu_cores", 0.5).with_extra("streams", 3.0);
        let fast = Measurement { unit: Unit::MIB_PER_SECOND, ..measure("throughput", 1.0, 1.0) };
        let text = report.add(Scenario::Null, vec![slow, fast.with_extra("write_mib_per_second", 7.0)]);
        for line in ["us     lower ", "MiB/s  higher", "  lower is better: server_cpu_cores 0.50\n", "  streams 3.00\n"]
        {
            assert!(text.contains(line), "{line}: {text}");
        }
        let rows = serde_json::to_value(&report.rows).expect("plain values");
        assert_eq!((&rows[0]["unit"], &rows[0]["better"]), (&json!("us"), &json!("lower")));
        assert_eq!(
            (&rows[1]["better"], &rows[1]["extra_better"]),
            (&json!("higher"), &json!({"write_mib_per_second": "higher"}))
        );
        assert_eq!(rows[0]["extra_better"], json!({"server_cpu_cores": "lower"}));
    }

    #[test]
    fn percentiles_come_from_merged_histograms() {
        let repetition = |latency_us, count| {
            let distribution = Distribution::constant(latency_us, count);
            Measurement {
                latency: Latencies::merged([&distribution]).summary(),
                distribution,
                ..measure("a", 1.0, 1.0)
            }
        };
        let row = ReportRow::from_repetitions(vec![repetition(100, 490), repetition(100, 490), repetition(9000, 20)]);
        let merged = row.latency.expect("there are samples");
        // The median of the three p99 values is 100 us, and their mean is 3,067 us.
        assert_eq!((merged.count, merged.p50_us.round(), (merged.p99_us / 100.0).round()), (1000, 100.0, 90.0));
    }
}
