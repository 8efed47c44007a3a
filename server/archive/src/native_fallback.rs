//! The confirmation that a restore may store Standard and Express streams as Native.
//!
//! Such a stream keeps its records and its configuration. Its new records no longer survive the loss of all disks as
//! soon as they are acknowledged.

use commands::output::{confirm, escape, format_count, warn};
use engine::stream::state::{Lifecycle, Stream};
use model::config::MeteredClass;

/// The streams that a restore would store as Native although they request another class.
#[derive(Debug, Default)]
pub(crate) struct NativeFallbacks {
    pub(crate) count: u64,
    /// The first [`NAMES_MAX`] names.
    names: Vec<String>,
}

impl NativeFallbacks {
    /// Counts a stream that will be stored as Native, if it requests another class.
    pub(crate) fn add(&mut self, stream: &Stream) {
        if requests_buckets(stream) {
            self.count += 1;
            if self.names.len() < NAMES_MAX {
                self.names.push(escape(stream.name.as_str()));
            }
        }
    }

    /// Reports the streams and prompts for confirmation, if there are any. Returns their number.
    pub(crate) fn confirm(&self, yes: bool) -> anyhow::Result<u64> {
        if self.count > 0 {
            let streams = format_count(self.count, "Standard or Express stream");
            let more = if self.count > self.names.len() as u64 { ", ..." } else { "" };
            confirm_native(&format!("{streams} ({}{more})", self.names.join(", ")), yes)?;
        }
        Ok(self.count)
    }
}

/// Returns true if the configuration of a stream names the class Standard or Express.
pub(crate) fn requests_buckets(stream: &Stream) -> bool {
    let class = stream.config.storage_class.as_deref().map(MeteredClass::from_name).unwrap_or_default();
    stream.lifecycle == Lifecycle::Active && class != MeteredClass::Native
}

/// Warns that `subject` becomes Native, and prompts for confirmation.
pub(crate) fn confirm_native(subject: &str, yes: bool) -> anyhow::Result<()> {
    warn(&format!(
        "{subject} will be restored as Native: no record is lost, but new appends will wait only for the disks, and \
         not for a bucket"
    ));
    confirm("Restore as Native?", yes)
}

const NAMES_MAX: usize = 5;
