//! Text trace of every event and effect in a cluster run, one per line, for debugging invariant violations.

use std::fmt::{self, Debug, Write as _};
use std::fs::File;
use std::io::{BufWriter, Write as _};

use super::Cluster;

/// Output file of the trace.
pub(crate) type TraceFile = BufWriter<File>;

impl Cluster {
    /// Traces an event or effect of a shard, if tracing is enabled.
    pub(super) fn trace(&mut self, node: usize, shard: usize, verb: &str, detail: &dyn Debug) {
        if let Some(trace) = &mut self.trace {
            write_line(trace, self.now_us, format_args!("n{node}s{shard} {verb}"), detail);
        }
    }
}

/// Writes one timestamped line.
pub(crate) fn write_line(trace: &mut TraceFile, now_us: u64, prefix: fmt::Arguments<'_>, detail: &dyn Debug) {
    let mut line = TruncatedLine(format!("{}.{:06} {prefix} ", now_us / 1_000_000, now_us % 1_000_000));
    let rest = if write!(line, "{detail:?}").is_ok() { "" } else { "..." };
    writeln!(trace, "{}{rest}", line.0).expect("failed to write the trace");
}

/// A line buffer that truncates long output, because records can be as large as 1 MiB.
struct TruncatedLine(String);

impl fmt::Write for TruncatedLine {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        (self.0.len() < LINE_BYTES_MAX).then(|| self.0.push_str(text)).ok_or(fmt::Error)
    }
}

const LINE_BYTES_MAX: usize = 400;
