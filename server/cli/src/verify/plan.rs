//! Generates random operations from a seed and an estimate of the stream's tail and fencing token.

use history::{Append, BodyHash};

/// A seeded pseudo-random number generator (SplitMix64).
#[derive(Debug)]
pub(super) struct WorkloadRng(u64);

impl WorkloadRng {
    /// Creates the generator of one client. Each client gets a different sequence.
    pub(super) fn new(seed: u64, client: u64) -> Self {
        let mut rng = Self(seed ^ client.wrapping_mul(0xd1b5_4a32_d192_ed03));
        rng.next();
        rng
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `end`, which must not be 0.
    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

/// The clients' estimate of a stream's state, from the latest response about it.
#[derive(Debug, Clone, Default)]
pub(super) struct StreamEstimate {
    pub(super) tail: u64,
    pub(super) token: String,
}

/// An operation that a client is about to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PlannedOperation {
    Append(PlannedBatch),
    /// Read from this sequence number to the tail.
    Read {
        from: u64,
    },
    CheckTail,
}

/// The contents and conditions of a planned append.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PlannedBatch {
    pub(super) bodies: Vec<Vec<u8>>,
    pub(super) match_seq_num: Option<u64>,
    pub(super) fencing_token: Option<String>,
    /// True if the batch is a single fence command, whose body is the token.
    pub(super) is_fence: bool,
}

impl PlannedBatch {
    /// Returns the batch as it is recorded in the history.
    pub(super) fn to_history(&self) -> Append {
        let token = self.is_fence.then(|| self.bodies.first().map(|body| String::from_utf8_lossy(body).into_owned()));
        Append {
            bodies: self.bodies.iter().map(|body| BodyHash::of(body)).collect(),
            match_seq_num: self.match_seq_num,
            fencing_token: self.fencing_token.clone(),
            sets_fencing_token: token.flatten(),
            trims_to: None,
        }
    }
}

/// Generates operation `number` of `client`. Bodies and tokens are unique across all operations.
pub(super) fn generate(rng: &mut WorkloadRng, estimate: &StreamEstimate, client: u64, number: u64) -> PlannedOperation {
    match rng.below(20) {
        0..5 => PlannedOperation::CheckTail,
        5 if estimate.tail <= WHOLE_READ_RECORDS_MAX => PlannedOperation::Read { from: 0 },
        // Start at most one record beyond the tail.
        5..11 => PlannedOperation::Read {
            from: estimate.tail.saturating_add(2).saturating_sub(1 + rng.below(READ_BACK_RECORDS)),
        },
        11 => PlannedOperation::Append(random_fence(rng, estimate, client, number)),
        _ => PlannedOperation::Append(random_batch(rng, estimate, client, number)),
    }
}

fn random_batch(rng: &mut WorkloadRng, estimate: &StreamEstimate, client: u64, number: u64) -> PlannedBatch {
    let count = match rng.below(32) {
        0 => 50,
        1..10 => 2 + rng.below(4),
        _ => 1,
    };
    let bodies = (0..count).map(|record| {
        let mut body = format!("record {record} of {number} of {client} ").into_bytes();
        let padding = rng.below(120);
        body.extend((0..padding).map(|_| rng.next().to_le_bytes()[0]));
        body
    });
    let bodies = bodies.collect();
    let mut batch = PlannedBatch { bodies, ..PlannedBatch::default() };
    match rng.below(4) {
        0 => batch.match_seq_num = Some(estimate.tail),
        1 => batch.fencing_token = Some(condition_token(rng, estimate)),
        _ => {}
    }
    if rng.one_in(16) {
        batch.match_seq_num = Some(estimate.tail);
    }
    batch
}

fn random_fence(rng: &mut WorkloadRng, estimate: &StreamEstimate, client: u64, number: u64) -> PlannedBatch {
    let mut batch = PlannedBatch {
        bodies: vec![format!("token {number} of {client}").into_bytes()],
        is_fence: true,
        ..PlannedBatch::default()
    };
    match rng.below(3) {
        0 => batch.match_seq_num = Some(estimate.tail),
        1 => batch.fencing_token = Some(condition_token(rng, estimate)),
        _ => {}
    }
    batch
}

/// Returns the estimated fencing token, or occasionally one that was never set. Never returns the empty token, which
/// the s2-porcupine model does not support.
fn condition_token(rng: &mut WorkloadRng, estimate: &StreamEstimate) -> String {
    if estimate.token.is_empty() || rng.one_in(8) { "never set".to_owned() } else { estimate.token.clone() }
}

/// Streams longer than this are read from the start only in the final read.
const WHOLE_READ_RECORDS_MAX: u64 = 3000;

/// Maximum distance before the tail at which other reads start, in records.
const READ_BACK_RECORDS: u64 = 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_determined_by_the_seed() {
        let generate_all = |seed| {
            let mut rng = WorkloadRng::new(seed, 1);
            let estimate = StreamEstimate { tail: 100, token: "t".to_owned() };
            (0..200).map(|number| generate(&mut rng, &estimate, 1, number)).collect::<Vec<_>>()
        };
        assert_eq!(generate_all(7), generate_all(7));
        assert_ne!(generate_all(7), generate_all(8));
    }

    #[test]
    fn all_kinds_of_operations_occur_and_bodies_are_unique() {
        let mut bodies = std::collections::BTreeSet::new();
        let mut count = 0;
        let mut kinds = [0; 6];
        for client in 0..3 {
            let mut rng = WorkloadRng::new(1, client);
            let estimate = StreamEstimate { tail: 100, token: "t".to_owned() };
            for number in 0..400 {
                match generate(&mut rng, &estimate, client, number) {
                    PlannedOperation::CheckTail => kinds[0] += 1,
                    PlannedOperation::Read { from: 0 } => kinds[1] += 1,
                    PlannedOperation::Read { from } => {
                        kinds[2] += 1;
                        assert!((71..=101).contains(&from), "{from}");
                    }
                    PlannedOperation::Append(batch) => {
                        kinds[3] += usize::from(batch.is_fence);
                        kinds[4] += usize::from(batch.match_seq_num.is_some());
                        kinds[5] += usize::from(batch.fencing_token.is_some());
                        count += batch.bodies.len();
                        bodies.extend(batch.bodies);
                    }
                }
            }
        }
        assert!(kinds.iter().all(|kind| *kind > 20), "{kinds:?}");
        assert_eq!(bodies.len(), count);
        assert!(bodies.iter().all(|body| body.len() < 200));
    }
}
