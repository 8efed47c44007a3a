//! `millrace bench compare`: the ratio of each result of two runs, with a confidence interval and a verdict.

mod saved_run;

use serde::Serialize;
use serde_json::{Value, json};

use self::saved_run::{SavedRun, Series};
use crate::args::CompareArgs;
use crate::confidence::{REPETITIONS_MIN, Ratio};
use crate::table::{optional_number, table};
use crate::unit::Better;

/// Reads both runs, and prints their comparison.
pub(crate) fn run(args: &CompareArgs) -> anyhow::Result<()> {
    let a = SavedRun::read(&args.a)?;
    let b = SavedRun::read(&args.b)?;
    let (rows, warnings) = compare(&a, &b);
    anyhow::ensure!(!rows.is_empty(), "the two files have no result in common: run both with the same --scenario");
    if args.json {
        println!("{:#}", json!({ "confidence": 0.95, "rows": rows, "warnings": warnings }));
        return Ok(());
    }
    println!("A: {} ({})\nB: {} ({})\n", args.a.display(), a.label(), args.b.display(), b.label());
    println!("{}\n{LEGEND}", table(HEADINGS, &[0, 1, 2, 8], rows.iter().map(Row::cells)));
    for warning in warnings {
        println!("warning: {warning}");
    }
    Ok(())
}

/// The comparison of one result.
#[derive(Debug, Serialize)]
struct Row {
    name: String,
    unit: String,
    better: Better,
    /// The geometric means.
    a: Option<f64>,
    b: Option<f64>,
    ratio: Option<f64>,
    interval: Option<(f64, f64)>,
    repetitions: (usize, usize),
    verdict: &'static str,
}

impl Row {
    fn new(a: &Series, b: &Series) -> Self {
        let ratio = Ratio::estimate(&a.values, &b.values);
        let interval = ratio.and_then(|ratio| ratio.interval);
        let verdict = match interval {
            _ if a.failures > 0 || b.failures > 0 => "unknown: operations failed",
            _ if a.values.len().min(b.values.len()) < REPETITIONS_MIN => "unknown: too few repetitions",
            None => "unknown: values are zero or constant",
            Some((low, high)) if (low..=high).contains(&1.0) => "no clear difference",
            Some((low, _)) => match (a.better, low > 1.0) {
                (Better::Higher, true) | (Better::Lower, false) => "B is better",
                (Better::Higher, false) | (Better::Lower, true) => "B is worse",
                (Better::Neither, _) => "different",
            },
        };
        Self {
            name: a.name.clone(),
            unit: a.unit.clone(),
            better: a.better,
            a: ratio.map(|ratio| ratio.a),
            b: ratio.map(|ratio| ratio.b),
            ratio: ratio.map(|ratio| ratio.value()),
            interval,
            repetitions: (a.values.len(), b.values.len()),
            verdict,
        }
    }

    fn cells(&self) -> [String; 9] {
        [
            self.name.clone(),
            self.unit.clone(),
            self.better.label().to_owned(),
            optional_number(self.a),
            optional_number(self.b),
            self.ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.3}")),
            self.interval.map_or_else(|| "-".to_owned(), |(low, high)| format!("{low:.3} to {high:.3}")),
            format!("{}, {}", self.repetitions.0, self.repetitions.1),
            self.verdict.to_owned(),
        ]
    }
}

/// Returns the results that both runs have, and the reasons to distrust the comparison.
fn compare(a: &SavedRun, b: &SavedRun) -> (Vec<Row>, Vec<String>) {
    let mut ignored = vec!["endpoint", "repeat"];
    // A run without a Kafka scenario has no topics.
    if [a, b].iter().any(|run| run.settings["kafka_topic_config"].is_null()) {
        ignored.push("kafka_topic_config");
    }
    let mut warnings = differences("setting", &a.settings, &b.settings, &ignored);
    warnings.extend(differences("machine's", &a.machine, &b.machine, &["date", "load_average", "directory"]));
    let all_a = a.series();
    let all_b = b.series();
    let mut rows = Vec::new();
    for a in &all_a {
        match all_b.iter().find(|b| a.measures_the_same_as(b)) {
            Some(b) => {
                rows.push(Row::new(a, b));
                warnings.extend(baseline_change(a, b));
            }
            None => warnings.push(format!("only A has {} in {}", a.name, a.unit)),
        }
    }
    let only_in_b = all_b.iter().filter(|b| !all_a.iter().any(|a| a.measures_the_same_as(b)));
    warnings.extend(only_in_b.map(|b| format!("only B has {} in {}", b.name, b.unit)));
    if rows.iter().any(|row| row.repetitions.0.min(row.repetitions.1) < REPETITIONS_MIN) {
        warnings.push(format!("an interval needs {REPETITIONS_MIN} repetitions in each run: use --repeat 5 or more"));
    }
    (rows, warnings)
}

/// Describes the fields that both objects have, but with different values.
fn differences(kind: &str, a: &Value, b: &Value, ignored: &[&str]) -> Vec<String> {
    let fields = a.as_object().into_iter().flatten().filter(|(name, _)| !ignored.contains(&name.as_str()));
    let describe = |(name, in_a): (&String, &Value)| {
        let in_b = b.get(name).filter(|in_b| *in_b != in_a)?;
        Some(format!("the {kind} {name} differs: {in_a} in A, {in_b} in B"))
    };
    fields.filter_map(describe).collect()
}

fn baseline_change(a: &Series, b: &Series) -> Option<String> {
    let ratio = Ratio::estimate(&a.baselines, &b.baselines)?.value();
    (ratio.max(1.0 / ratio) > BASELINE_RATIO_MAX).then(|| {
        format!("the baseline of {} changed by a factor of {ratio:.2}, so the machine may explain its ratio", a.name)
    })
}

const BASELINE_RATIO_MAX: f64 = 1.1;
const HEADINGS: [&str; 9] = ["result", "unit", "better", "A", "B", "B/A", "95 % interval", "repetitions", "verdict"];
const LEGEND: &str = "A and B are geometric means of the repetitions. The interval is Welch's t interval of their \
                      logarithms.\nIt covers the noise within each run, but not a change of the machine between the \
                      runs.";

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(better: &str, values: &[f64], failures: u64, baseline: f64) -> SavedRun {
        let repetitions: Vec<_> = values.iter().map(|v| json!({"value": v, "baseline": {"value": baseline}})).collect();
        let row = json!({"name": "r", "unit": "u", "better": better, "failures": failures, "repetitions": repetitions});
        serde_json::from_value(json!({"settings": {"threads": 1}, "machine": {}, "rows": [row]})).expect("a run")
    }

    #[test]
    fn the_verdict_depends_on_the_interval_and_the_direction() {
        for (better, b, failures, verdict) in [
            ("higher", &[119.0, 120.0, 121.0][..], 0, "B is better"),
            ("lower", &[119.0, 120.0, 121.0], 0, "B is worse"),
            ("lower", &[79.0, 80.0, 81.0], 0, "B is better"),
            ("higher", &[79.0, 80.0, 81.0], 0, "B is worse"),
            ("higher", &[80.0, 120.0, 180.0], 0, "no clear difference"),
            ("higher", &[200.0, 201.0], 0, "unknown: too few repetitions"),
            ("higher", &[119.0, 120.0, 121.0], 1, "unknown: operations failed"),
            ("higher", &[0.0, 120.0, 121.0], 0, "unknown: values are zero or constant"),
        ] {
            let (rows, _) = compare(&saved(better, &[99.0, 100.0, 101.0], 0, 1.0), &saved(better, b, failures, 1.0));
            assert_eq!(rows[0].verdict, verdict, "{better} {b:?}");
        }
    }

    #[test]
    fn topic_settings_are_compared_only_if_both_runs_have_topics() {
        let run = |config: Value| {
            let mut run = saved("higher", &[1.0, 2.0, 3.0], 0, 1.0);
            run.settings["kafka_topic_config"] = config;
            run
        };
        assert_eq!(compare(&run(Value::Null), &run(json!({}))).1, [""; 0]);
        assert_eq!(compare(&run(json!({"flush.messages": "1"})), &run(json!({}))).1.len(), 1);
    }

    #[test]
    fn different_settings_and_baselines_are_reported() {
        let run = |baseline| saved("higher", &[1.0, 2.0, 3.0], 0, baseline);
        assert_eq!(compare(&run(100.0), &run(105.0)).1, [""; 0]);
        let mut other = run(50.0);
        other.settings["threads"] = json!(4);
        let warnings = compare(&run(100.0), &other).1.join("\n");
        assert!(warnings.contains("threads differs: 1 in A, 4 in B") && warnings.contains("0.50"), "{warnings}");
    }
}
