//! Hardware baselines: the best that the disk and the loopback interface can do.
//!
//! A baseline is measured immediately before and after each repetition. A noisy neighbour then affects both the result
//! and the baseline, so their ratio is more reliable than either number.

mod device;
mod hardware;
mod loopback;
mod quorum;

use std::io;
use std::path::Path;
use std::time::Duration;

pub(crate) use device::Device;
pub(crate) use hardware::{Survey, sync_percentiles};
use serde::Serialize;

/// The baseline that a scenario is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BaselineKind {
    /// No hardware baseline. The scenario may supply its own reference value.
    None,
    /// One synced 4 KiB write plus one round trip: the lower bound for a single append.
    SyncAndRoundTrip,
    /// Individually synced 4 KiB writes per second, with `depth` writes in flight.
    Syncs { depth: usize },
    /// MiB/s of synced 1 MiB writes with `depth` writes in flight, or of the loopback if that is slower.
    BulkSync { depth: usize },
    /// MiB/s of sequential reads, or of the loopback if that is slower.
    SequentialRead,
    /// MiB/s of records of this size, if each takes one of 32 concurrent random reads.
    RandomRead { record_bytes: usize },
}

/// A measured baseline.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Baseline {
    pub(crate) description: String,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
}

/// Measures baselines on the device that holds a directory.
#[derive(Debug)]
pub(crate) struct BaselineMeter {
    device: Device,
    duration: Duration,
}

impl BaselineMeter {
    /// Prepares the scratch file. The file has no name, so it disappears even if the process crashes.
    pub(crate) fn prepare(dir: &Path, quick: bool) -> io::Result<Self> {
        let (file_bytes, duration) = if quick { (64 << 20, 300) } else { (256 << 20, 1000) };
        Ok(Self { device: Device::prepare(dir, file_bytes)?, duration: Duration::from_millis(duration) })
    }

    /// Measures `kind` now.
    pub(crate) fn measure(&self, kind: BaselineKind) -> io::Result<Option<Baseline>> {
        let baseline = |description: String, value, unit| Ok(Some(Baseline { description, value, unit }));
        match kind {
            BaselineKind::None => Ok(None),
            BaselineKind::SyncAndRoundTrip => {
                let sync = self.device.synced_writes(4 << 10, 1, self.duration)?;
                let trip = loopback::round_trip(1 << 10, 100, self.duration / 2, || Ok(()))?;
                let write = self.device.synced_writer(4 << 10, 0);
                let bare = loopback::round_trip(1 << 10, 100, self.duration / 2, write)?;
                let quorum = quorum::bare_quorum(&self.device, 1 << 10, self.duration / 2)?;
                let description = format!(
                    "4 KiB write+fdatasync p50 {:.0} us + round trip p50 {:.0} us, each in a tight loop; \
                     minimal server (receive 1 KiB, write, sync, reply): p50 {:.0} us; minimal three-replica \
                     quorum: p50 {:.0} us",
                    sync.p50_us, trip.p50_us, bare.p50_us, quorum.p50_us
                );
                baseline(description, sync.p50_us + trip.p50_us, "us")
            }
            BaselineKind::Syncs { depth } => {
                let sync = self.device.synced_writes(4 << 10, depth, self.duration)?;
                baseline(format!("4 KiB write+fdatasync x{depth}"), sync.per_second, "op/s")
            }
            BaselineKind::BulkSync { depth } => {
                let sync = self.device.synced_writes(1 << 20, depth, self.duration)?;
                let wire = loopback::throughput(self.duration / 2)?;
                baseline(
                    describe_bottleneck(&format!("1 MiB write+fdatasync x{depth}"), sync.per_second, wire),
                    sync.per_second.min(wire),
                    "MiB/s",
                )
            }
            BaselineKind::SequentialRead => {
                let read = self.device.sequential_read(self.duration)?;
                let wire = loopback::throughput(self.duration / 2)?;
                baseline(describe_bottleneck("sequential read", read, wire), read.min(wire), "MiB/s")
            }
            BaselineKind::RandomRead { record_bytes } => {
                let per_second = self.device.random_reads(record_bytes, RANDOM_READ_DEPTH, self.duration)?;
                let description = format!("random read x{RANDOM_READ_DEPTH} ({per_second:.0} op/s), one record each");
                baseline(description, per_second * record_bytes as f64 / f64::from(1 << 20), "MiB/s")
            }
        }
    }
}

fn describe_bottleneck(device: &str, device_mib: f64, wire_mib: f64) -> String {
    format!("the lower of {device} ({device_mib:.0} MiB/s) and loopback ({wire_mib:.0} MiB/s)")
}

/// Averages the baselines measured before and after a repetition.
pub(crate) fn average(before: Option<Baseline>, after: Option<Baseline>) -> Option<Baseline> {
    match (before, after) {
        (Some(before), Some(after)) => {
            let description = if before.description == after.description {
                before.description
            } else {
                format!("{}; then {}", before.description, after.description)
            };
            Some(Baseline { description, value: f64::midpoint(before.value, after.value), unit: before.unit })
        }
        (one, other) => one.or(other),
    }
}

const RANDOM_READ_DEPTH: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_baseline_can_be_measured() {
        let dir = std::env::temp_dir();
        let meter = BaselineMeter {
            device: Device::prepare(&dir, 8 << 20).expect("scratch"),
            duration: Duration::from_millis(30),
        };
        assert_eq!(meter.measure(BaselineKind::None).expect("nothing to do"), None);
        for kind in [
            BaselineKind::SyncAndRoundTrip,
            BaselineKind::Syncs { depth: 4 },
            BaselineKind::BulkSync { depth: 2 },
            BaselineKind::SequentialRead,
            BaselineKind::RandomRead { record_bytes: 1024 },
        ] {
            let baseline = meter.measure(kind).expect("measured").expect("a baseline");
            assert!(baseline.value > 0.0, "{baseline:?}");
        }
    }

    #[test]
    fn baseline_of_a_repetition_is_the_average_of_before_and_after() {
        let baseline = |value| Some(Baseline { description: "w".into(), value, unit: "us" });
        assert_eq!(average(baseline(100.0), baseline(200.0)), baseline(150.0));
        assert_eq!(average(baseline(100.0), None), baseline(100.0));
        assert_eq!(average(None, None), None);
    }
}
