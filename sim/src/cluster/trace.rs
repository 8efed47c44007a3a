//! All that the shards of a cluster hear and do, a line each, for whoever has to find out why a rule was broken.

use std::fmt::{self, Debug, Write as _};
use std::fs::File;
use std::io::{BufWriter, Write as _};

use super::Cluster;

/// Where the lines go.
pub(super) type Trace = BufWriter<File>;

impl Cluster {
    /// Writes down that a node hears or does something, if anybody wants to know.
    pub(super) fn trace(&mut self, node: usize, verb: &str, what: &dyn Debug) {
        let Some(trace) = &mut self.trace else { return };
        let mut line = Line(format!("{}.{:06} n{node} {verb} ", self.now_us / 1_000_000, self.now_us % 1_000_000));
        let rest = if write!(line, "{what:?}").is_ok() { "" } else { "..." };
        writeln!(trace, "{}{rest}", line.0).expect("the trace can be written");
    }
}

/// Takes only the beginning of what is long: records may be a MiB.
struct Line(String);

impl fmt::Write for Line {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        (self.0.len() < LINE_BYTES_MAX).then(|| self.0.push_str(text)).ok_or(fmt::Error)
    }
}

const LINE_BYTES_MAX: usize = 400;
