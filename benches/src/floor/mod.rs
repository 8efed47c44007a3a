//! Hardware baselines: the best that the disk and the loopback interface can do.
//!
//! A baseline is measured immediately before and after each repetition. A noisy neighbour then affects both the result
//! and the baseline, so their ratio is more reliable than either number.

mod device;
mod loopback;
mod quorum;

use std::io;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;

pub(crate) use device::Device;

/// The baseline that a scenario is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FloorKind {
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
}

/// A measured baseline.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Floor {
    pub(crate) what: String,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
}

/// Measures baselines on the device that holds a directory.
#[derive(Debug)]
pub(crate) struct Floors {
    device: Device,
    duration: Duration,
}

impl Floors {
    /// Prepares the scratch file. The file has no name, so it disappears even if the process crashes.
    pub(crate) fn prepare(dir: &Path, quick: bool) -> io::Result<Self> {
        let (file_bytes, duration) = if quick { (64 << 20, 300) } else { (256 << 20, 1000) };
        Ok(Self { device: Device::prepare(dir, file_bytes)?, duration: Duration::from_millis(duration) })
    }

    /// Measures `kind` now.
    pub(crate) fn measure(&self, kind: FloorKind) -> io::Result<Option<Floor>> {
        let floor = |what: String, value, unit| Ok(Some(Floor { what, value, unit }));
        match kind {
            FloorKind::None => Ok(None),
            FloorKind::SyncAndRoundTrip => {
                let sync = self.device.synced_writes(4 << 10, 1, self.duration)?;
                let trip = loopback::round_trip(1 << 10, 100, self.duration / 2, || Ok(()))?;
                let write = self.device.lone_write(4 << 10, 0);
                let bare = loopback::round_trip(1 << 10, 100, self.duration / 2, write)?;
                let quorum = quorum::bare_quorum(&self.device, 1 << 10, self.duration / 2)?;
                let what = format!(
                    "4 KiB write+fdatasync p50 {:.0} us + round trip p50 {:.0} us, each in a tight loop; \
                     minimal server (receive 1 KiB, write, sync, reply): p50 {:.0} us; minimal three-replica \
                     quorum: p50 {:.0} us",
                    sync.p50_us, trip.p50_us, bare.p50_us, quorum.p50_us
                );
                floor(what, sync.p50_us + trip.p50_us, "us")
            }
            FloorKind::Syncs { depth } => {
                let sync = self.device.synced_writes(4 << 10, depth, self.duration)?;
                floor(format!("4 KiB write+fdatasync x{depth}"), sync.per_second, "op/s")
            }
            FloorKind::BulkSync { depth } => {
                let sync = self.device.synced_writes(1 << 20, depth, self.duration)?;
                let wire = loopback::throughput(self.duration / 2)?;
                floor(
                    slower(&format!("1 MiB write+fdatasync x{depth}"), sync.per_second, wire),
                    sync.per_second.min(wire),
                    "MiB/s",
                )
            }
            FloorKind::SequentialRead => {
                let read = self.device.sequential_read(self.duration)?;
                let wire = loopback::throughput(self.duration / 2)?;
                floor(slower("sequential read", read, wire), read.min(wire), "MiB/s")
            }
        }
    }
}

fn slower(device: &str, device_mib: f64, wire_mib: f64) -> String {
    let which = if device_mib <= wire_mib { device } else { "loopback" };
    format!("{which} ({device} {device_mib:.0} MiB/s, loopback {wire_mib:.0} MiB/s)")
}

/// Averages the baselines measured before and after a repetition.
pub(crate) fn between(before: Option<Floor>, after: Option<Floor>) -> Option<Floor> {
    match (before, after) {
        (Some(before), Some(after)) => {
            let what =
                if before.what == after.what { before.what } else { format!("{}; then {}", before.what, after.what) };
            Some(Floor { what, value: f64::midpoint(before.value, after.value), unit: before.unit })
        }
        (one, other) => one.or(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_floor_of_this_machine_can_be_measured() {
        let dir = std::env::temp_dir();
        let floors =
            Floors { device: Device::prepare(&dir, 8 << 20).expect("scratch"), duration: Duration::from_millis(30) };
        assert_eq!(floors.measure(FloorKind::None).expect("nothing to do"), None);
        for kind in [
            FloorKind::SyncAndRoundTrip,
            FloorKind::Syncs { depth: 4 },
            FloorKind::BulkSync { depth: 2 },
            FloorKind::SequentialRead,
        ] {
            let floor = floors.measure(kind).expect("measured").expect("a baseline");
            assert!(floor.value > 0.0, "{floor:?}");
        }
    }

    #[test]
    fn the_floor_of_a_repetition_lies_between_its_two() {
        let floor = |value| Some(Floor { what: "w".into(), value, unit: "us" });
        assert_eq!(between(floor(100.0), floor(200.0)), floor(150.0));
        assert_eq!(between(floor(100.0), None), floor(100.0));
        assert_eq!(between(None, None), None);
    }
}
