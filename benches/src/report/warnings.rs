//! Reasons to distrust the results of a run, derived from its conditions and from the results themselves.

use commands::output::format_count;

use super::{ReportRow, RunDescription};
use crate::confidence::REPETITIONS_MIN;
use crate::directory;
use crate::recorder::StopReason;
use crate::settings::Settings;
use crate::stats::Spread;

/// Returns the warnings about the conditions of the run.
pub(super) fn of_run(run: &RunDescription, settings: &Settings, stopped: Option<StopReason>) -> Vec<String> {
    let machine = &run.machine;
    let in_memory = machine.file_system.as_deref().is_some_and(directory::is_in_memory);
    let sync = Spread::of(run.surveys.iter().map(|survey| survey.sync.p50_us));
    let conditions = [
        (stopped.is_some(), "The run ended early, so results are missing."),
        (settings.quick, "This was a --quick run, which is a smoke test and not a measurement."),
        (
            !run.program.optimised,
            "The load generator is an unoptimised build. Use a package or `cargo build --release`.",
        ),
        (
            run.server.is_optimised() == Some(false),
            "The server is an unoptimised build. Use a package or `cargo build --release`.",
        ),
        (
            in_memory && !run.has_drive_in_memory,
            "The directory is in memory, where a sync does nothing. Pass --dir with a directory on a disk.",
        ),
        (run.has_drive_in_memory, "A drive is in memory, where a sync does nothing. Name only disks in --drives."),
        (machine.is_busy(), "The machine was busy at the start: its load average exceeded half of its CPU count."),
        (
            !settings.quick && (settings.repeat as usize) < REPETITIONS_MIN,
            "There are too few repetitions to estimate the noise. Use --repeat 5 or more.",
        ),
        (
            sync.is_some_and(|sync| sync.relative() > SPREAD_MAX),
            "The sync latency of the raw disk changed by more than 25 % between the start and the end of the run.",
        ),
        (
            settings.baseline_dir.is_some() && !settings.endpoint.address().ip().is_loopback(),
            "The server is remote, but the baselines describe the machine of the load generator.",
        ),
    ];
    conditions.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

/// Returns the warnings about the state of the server, and about the parts of its description that are missing.
pub(super) fn of_server(run: &RunDescription, settings: &Settings) -> Vec<String> {
    let mut warnings = run.server.omissions.clone();
    if let Some(summary) = run.server.unsettled_summary() {
        warnings.push(format!("At the start, the server was unhealthy or its replicas were not in place ({summary})."));
    }
    if run.groups_with_elections > 0 {
        let groups = format_count(run.groups_with_elections as u64, "Raft group");
        warnings.push(format!("{groups} elected a leader during the run, which delays or forwards appends."));
    }
    let unreachable = settings.endpoint.cluster.as_ref().map(|nodes| nodes.unreachable()).unwrap_or_default();
    if !unreachable.is_empty() {
        warnings.push(format!(
            "The load did not reach some leaders, so the endpoint forwarded it. Check the setting `advertise` of: {}.",
            unreachable.join(", ")
        ));
    }
    warnings
}

/// Returns the warnings about results, each with the names of the rows to which it applies.
pub(super) fn of_rows(rows: &[ReportRow]) -> Vec<String> {
    let warning = |text: &str, applies: &dyn Fn(&ReportRow) -> bool| {
        let names: Vec<&str> = rows.iter().filter(|row| applies(row)).map(|row| row.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("{text}: {}.", names.join(", ")))
    };
    let is_generator_busy =
        |row: &ReportRow| row.extra("generator_busiest_thread_cores").any(|cores| cores > GENERATOR_UTILIZATION_MAX);
    let fell_behind = |row: &ReportRow| {
        let scheduled = row.latency.map_or(0, |latency| latency.count);
        row.extra("unsent").sum::<f64>() > scheduled as f64 * UNSENT_FRACTION_MAX
    };
    let is_empty = |row: &ReportRow| row.value.min == 0.0 && row.extra("operations").any(|count| count == 0.0);
    let warnings = [
        warning("No operation completed during a repetition (raise --duration)", &is_empty),
        warning("Operations failed, so these results are not valid", &|row| row.failures > 0),
        warning("Repetitions differ by more than 25 % of their median", &|row| row.value.relative() > SPREAD_MAX),
        warning("The load generator may be the bottleneck (raise --streams and --threads)", &is_generator_busy),
        warning("More than 1 % of the scheduled appends were never sent, so latencies are lower bounds", &fell_behind),
    ];
    warnings.into_iter().flatten().collect()
}

const SPREAD_MAX: f64 = 0.25;
const GENERATOR_UTILIZATION_MAX: f64 = 0.85;
const UNSENT_FRACTION_MAX: f64 = 0.01;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Measurement;
    use crate::unit::Unit;

    fn row(name: &str, values: [f64; 2], cores: f64) -> ReportRow {
        let measure =
            |value| Measurement::new(name, value, Unit::NONE).with_extra("generator_busiest_thread_cores", cores);
        ReportRow::from_repetitions(values.map(measure).to_vec())
    }

    #[test]
    fn a_repetition_without_operations_gets_a_warning() {
        let measure = Measurement::new("empty", 0.0, Unit::NONE).with_extra("operations", 0.0);
        let warnings = of_rows(&[ReportRow::from_repetitions(vec![measure])]);
        assert_eq!(warnings, ["No operation completed during a repetition (raise --duration): empty."]);
    }

    #[test]
    fn each_warning_names_only_the_affected_rows() {
        let rows = [row("calm", [99.0, 101.0], 0.5), row("noisy", [80.0, 120.0], 0.5), row("busy", [5.0, 5.0], 0.95)];
        let warnings = of_rows(&rows);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].ends_with("median: noisy.") && warnings[1].ends_with("--threads): busy."), "{warnings:?}");
    }
}
