//! `--skip-seq-nums`, the flag of every command that can lose the end of a stream.

use std::time::Duration;

use clap::value_parser;
use model::lineage::{SKIPPED_DEFAULT, SKIPPED_MAX};

/// The number of sequence numbers to skip.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct SkipArgs {
    /// Number of sequence numbers that each affected stream skips, so that new records do not get the numbers of lost
    /// ones. 0 keeps the numbers dense, and clients may then mistake new records for known ones
    #[arg(long, value_name = "N", default_value_t = SKIPPED_DEFAULT)]
    #[arg(value_parser = value_parser!(u32).range(..=i64::from(SKIPPED_MAX)))]
    pub skip_seq_nums: u32,
}

impl SkipArgs {
    /// Describes the skip to the operator. Adds a warning if a busy stream can have used more numbers within
    /// `state_age`, the age of the state from which the streams continue.
    #[must_use]
    pub fn describe(self, state_age: Option<Duration>) -> String {
        let count = u64::from(self.skip_seq_nums);
        if count == 0 {
            return "warning: no sequence numbers are skipped, so new records get the numbers of lost ones".to_owned();
        }
        let text = format!("each stream skips {count} sequence numbers after its last known record");
        let age_s = state_age.map_or(0, |age| age.as_secs());
        if age_s.saturating_mul(BUSY_RECORDS_PER_S) <= count {
            return text;
        }
        format!(
            "{text}\nwarning: the restored state is {age_s} s old. If a stream has received more than {} records \
             per second on average since then, new records get the numbers of lost ones",
            count / age_s
        )
    }
}

/// A high but plausible average rate of one stream. At this rate, the default skip lasts for 28 hours, which covers a
/// daily backup.
const BUSY_RECORDS_PER_S: u64 = 20_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_state_that_is_too_old_for_the_skip_gets_a_warning() {
        let skip = SkipArgs { skip_seq_nums: SKIPPED_DEFAULT };
        let after_days = |days: u64| skip.describe(Some(Duration::from_secs(days * 86_400)));
        assert!(!after_days(1).contains("warning") && !skip.describe(None).contains("warning"));
        assert!(after_days(2).contains("more than 11574 records per second"), "{}", after_days(2));
    }
}
