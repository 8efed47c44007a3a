//! Liveness during a lasting fault (`millrace-sim --lasting`).
//!
//! The other cluster runs inject short faults and check liveness after healing. Here one fault lasts while clients
//! write more than twice the capacity of a log, so the run survives only if nodes keep releasing segments. The rules:
//!
//! - while a healthy, connected majority exists, every stream keeps receiving acknowledgements;
//! - after a detection period, no unhealthy node leads a group, and so none owns a storage-class shard;
//! - after a settling period, leadership does not change; in an outage that all nodes share, it never changes;
//! - after the fault, groups return to their home nodes, and all acknowledged records are readable.

use std::collections::BTreeSet;

use engine::event::{BucketAccess, Event, Op, TierDone, TierJob};
use model::GroupId;

use super::clients::StreamOutcomes;
use super::worker::Destination;
use super::{Cluster, PendingClusterRequest, to_usize};
use crate::bucket::slow_down_error;
use crate::disk::DiskJob;
use crate::payload::RecordSpec;
use crate::violation::{ScenarioViolation, violation};

/// One node's loss of bucket access.
#[derive(Debug, Clone, Copy)]
pub(super) struct Outage {
    /// The buckets that still work.
    access: BucketAccess,
    /// The time until a request fails: short for a refusal, long for a timeout.
    delay_us: u64,
}

impl Outage {
    /// Every bucket refuses all requests at once.
    pub(super) const REFUSED: Self = Self { access: BucketAccess::NONE, delay_us: 2_000 };
}

/// The kinds of lasting fault. Consecutive seeds take them in turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LastingFault {
    /// All nodes lose the bucket.
    SharedOutage,
    /// One node loses the bucket.
    LostBucket,
    /// Two nodes cannot reach each other.
    BrokenLink,
    /// Messages between two nodes are lost in one direction.
    OneWayLink,
    /// One node loses the Express buckets only.
    LostExpress,
    /// With five nodes, the two best-connected ones cannot reach each other. With three, this is a broken link.
    RivalLeaders,
    /// Random directions fail, except within one majority.
    PartialPartition,
}

/// A stream under load.
#[derive(Debug)]
struct StreamWriter {
    stream: usize,
    body_bytes: usize,
    /// The append in flight.
    attempt: Option<u64>,
    acked_end: u64,
    /// The time of the first attempt since the last acknowledgement. The writer retries until it gets the next one.
    waiting_since_us: Option<u64>,
}

/// One run.
struct LastingScenario<'a> {
    cluster: &'a mut Cluster,
    fault: LastingFault,
    writers: Vec<StreamWriter>,
    /// The nodes that must not lead during the fault.
    unhealthy: BTreeSet<usize>,
}

/// Runs one seed on a cluster that has not started yet.
pub(super) fn run(cluster: &mut Cluster, seed: u64) -> Result<(), ScenarioViolation> {
    cluster.nodes.iter_mut().for_each(|node| node.config.segments_max = SEGMENTS_MAX);
    cluster.has_faults = false;
    let fault = FAULTS[to_usize(seed % FAULTS.len() as u64)];
    let mut scenario = LastingScenario { cluster, fault, writers: Vec::new(), unhealthy: BTreeSet::new() };
    scenario.run().map_err(|message| violation!("{fault:?}: {message}"))
}

impl Cluster {
    /// Fails a tier job if the node's bucket is unavailable. Returns false if the job is unaffected.
    pub(super) fn fail_in_outage(&mut self, node: usize, shard: usize, work: &DiskJob) -> bool {
        let DiskJob::Tier(job) = work else {
            return false;
        };
        let Some(&Outage { access, delay_us }) = self.outages.get(&node) else {
            return false;
        };
        let done = if let TierJob::Probe = job {
            TierDone::Probed(access)
        } else if access.tier {
            return false;
        } else {
            let Some(failed) = job.failure(slow_down_error()) else { return true };
            failed
        };
        self.deliver(node, shard, delay_us, Event::Tier(done));
        true
    }
}

impl LastingScenario<'_> {
    fn run(&mut self) -> Result<(), ScenarioViolation> {
        self.cluster.start_initial_members()?;
        self.add_writers();
        let warm_up_us = self.cluster.rng.between(10_000_000, 20_000_000);
        self.apply_load(warm_up_us, Load::Light)?;
        let homes = self.leaders();
        // The fault must find entries in flight, whose commit a follower then never learns of.
        (0..self.writers.len()).for_each(|at| self.append(at, Load::Bulk));
        self.cluster.run_for(2_000)?;
        self.inject();
        if self.fault == LastingFault::SharedOutage {
            self.run_shared_outage()?;
        } else {
            self.run_partial_fault()?;
        }
        self.check_recovery(&homes)
    }

    /// Gives each data group one stream for bulk load, and two with small records.
    fn add_writers(&mut self) {
        let groups = self.cluster.routes.data_groups().to_vec();
        let bulk_bytes = BULK_BYTES_PER_ROUND / groups.len();
        for group in groups {
            for (remainder, body_bytes) in [(0, bulk_bytes), (1, SMALL_BYTES), (3, SMALL_BYTES)] {
                let mut numbers = (remainder..10_000).step_by(4);
                let stream = numbers.find(|at| self.cluster.target(*at).group == group).expect("names hash evenly");
                let count = self.cluster.streams.len().max(stream + 1);
                self.cluster.streams.resize_with(count, StreamOutcomes::default);
                let writer = StreamWriter { stream, body_bytes, attempt: None, acked_end: 0, waiting_since_us: None };
                self.writers.push(writer);
            }
        }
    }

    fn inject(&mut self) {
        let Cluster { rng, nodes, partitions: cuts, outages, .. } = &mut *self.cluster;
        let count = nodes.len();
        let victim = rng.index(count);
        let other = (victim + 1 + rng.index(count - 1)) % count;
        let mut outage = |access| Outage { access, delay_us: rng.pick(&[2_000, 300_000, 5_000_000]) };
        match self.fault {
            LastingFault::SharedOutage => outages.extend((0..count).map(|node| (node, outage(BucketAccess::NONE)))),
            LastingFault::LostBucket | LastingFault::LostExpress => {
                let access = BucketAccess { tier: self.fault == LastingFault::LostExpress, express: false };
                outages.insert(victim, outage(access));
                self.unhealthy.insert(victim);
            }
            LastingFault::BrokenLink | LastingFault::OneWayLink => {
                cuts.insert((victim, other), u64::MAX);
                if self.fault == LastingFault::BrokenLink {
                    cuts.insert((other, victim), u64::MAX);
                }
                self.unhealthy.extend([victim, other]);
            }
            LastingFault::RivalLeaders => {
                for (a, b) in [(0, 1), (2, 4), (3, 4)].into_iter().filter(|(_, b)| *b < count) {
                    cuts.extend([((a, b), u64::MAX), ((b, a), u64::MAX)]);
                }
            }
            LastingFault::PartialPartition => {
                let is_in_majority = |node: usize| (node + count - victim) % count <= count / 2;
                for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
                    if from != to && !(is_in_majority(from) && is_in_majority(to)) && rng.one_in(3) {
                        cuts.insert((from, to), u64::MAX);
                    }
                }
            }
        }
    }

    /// Checks liveness under bulk load first, because the placement rules only exist to preserve it.
    fn run_partial_fault(&mut self) -> Result<(), ScenarioViolation> {
        self.apply_load(DETECTION_US, Load::Bulk)?;
        let evacuated = self.leaders();
        let terms_before = self.terms();
        self.apply_load(SETTLING_US, Load::Bulk)?;
        let settled_terms = self.terms();
        self.apply_load(STEADY_US, Load::Bulk)?;
        let later = self.cluster.oracle.leaders.iter().filter(|(term, _)| !terms_before.contains(*term));
        let mut leaders = evacuated.iter().copied().chain(later.map(|((group, _), node)| (*group, *node)));
        if let Some((group, node)) = leaders.find(|(_, node)| self.unhealthy.contains(node)) {
            return Err(violation!("unhealthy node {node} leads {group:?}"));
        }
        self.check_no_leader_change(&settled_terms)
    }

    /// The load is light because no log can release segments: full logs would be a reason to move.
    fn run_shared_outage(&mut self) -> Result<(), ScenarioViolation> {
        let terms = self.terms();
        self.apply_load(DETECTION_US + STEADY_US, Load::Light)?;
        self.cluster.outages.clear();
        self.apply_load(DETECTION_US, Load::Light)?;
        self.check_no_leader_change(&terms)
    }

    fn check_no_leader_change(&self, before: &BTreeSet<(GroupId, u64)>) -> Result<(), ScenarioViolation> {
        let changes: Vec<_> = self.cluster.oracle.leaders.iter().filter(|(term, _)| !before.contains(*term)).collect();
        if changes.is_empty() { Ok(()) } else { Err(violation!("leadership changed without need: {changes:?}")) }
    }

    fn check_recovery(&mut self, homes: &[(GroupId, usize)]) -> Result<(), ScenarioViolation> {
        self.cluster.partitions.clear();
        self.cluster.outages.clear();
        let deadline_us = self.cluster.now_us + RECOVERY_US_MAX;
        while self.leaders() != homes {
            if self.cluster.now_us > deadline_us {
                return Err(violation!("leaders are {:?} after the fault, not {homes:?}", self.leaders()));
            }
            self.apply_load(1_000_000, Load::Light)?;
        }
        self.writers.iter().try_for_each(|writer| self.cluster.verify_stream(writer.stream))
    }

    /// Appends to every stream, and fails when one makes no progress for too long.
    fn apply_load(&mut self, duration_us: u64, load: Load) -> Result<(), ScenarioViolation> {
        for _ in 0..duration_us / ROUND_US {
            (0..self.writers.len()).for_each(|at| self.append(at, load));
            self.cluster.run_for(ROUND_US)?;
            for writer in &mut self.writers {
                let end = self.cluster.streams[writer.stream].acked_end;
                let now_us = self.cluster.now_us;
                if std::mem::replace(&mut writer.acked_end, end) < end {
                    writer.waiting_since_us = None;
                }
                if writer.waiting_since_us.is_some_and(|since_us| now_us - since_us > STALL_US_MAX) {
                    return Err(violation!(
                        "s{} had no acknowledgement for {} s",
                        writer.stream,
                        STALL_US_MAX / 1_000_000
                    ));
                }
            }
        }
        Ok(())
    }

    fn append(&mut self, at: usize, load: Load) {
        let cluster = &mut *self.cluster;
        let writer = &mut self.writers[at];
        let is_waiting = writer.attempt.is_some_and(|attempt| cluster.pending.contains_key(&attempt));
        let is_bulk = load == Load::Bulk && writer.body_bytes > SMALL_BYTES;
        if is_waiting || !(is_bulk || cluster.rng.one_in(LIGHT_ROUNDS) || writer.waiting_since_us.is_some()) {
            return;
        }
        writer.waiting_since_us.get_or_insert(cluster.now_us);
        let Some(leader) = cluster.leader_of(cluster.target(writer.stream).group) else { return };
        let attempt = cluster.next_token(leader);
        let context = cluster.request_context(0, writer.stream);
        let body = RecordSpec::Data(if is_bulk { writer.body_bytes } else { SMALL_BYTES }, None);
        cluster.pending.insert(attempt, PendingClusterRequest::Append(context));
        // Clients take the nodes in turn, so that no new leader keeps a group for their sake.
        let entry_node = to_usize(writer.acked_end) % cluster.nodes.len();
        let via = cluster.nodes[entry_node].id();
        let append = cluster.build_append(attempt, writer.stream, &[body]);
        cluster.submit_to(leader, Destination::Local(Some(via)), attempt, Op::Append(append));
        writer.attempt = Some(attempt);
    }

    /// Returns each group that has a leader, with that node.
    fn leaders(&self) -> Vec<(GroupId, usize)> {
        self.cluster.groups().filter_map(|group| Some((group, self.cluster.leader_of(group)?))).collect()
    }

    /// Returns all terms that have had a leader so far.
    fn terms(&self) -> BTreeSet<(GroupId, u64)> {
        self.cluster.oracle.leaders.keys().copied().collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Load {
    /// Every stream gets a small append now and then.
    Light,
    /// In addition, the bulk streams get [`BULK_BYTES_PER_ROUND`].
    Bulk,
}

const FAULTS: [LastingFault; 7] = [
    LastingFault::PartialPartition,
    LastingFault::LostBucket,
    LastingFault::BrokenLink,
    LastingFault::SharedOutage,
    LastingFault::OneWayLink,
    LastingFault::RivalLeaders,
    LastingFault::LostExpress,
];
/// A log of 56 MiB, of which appends can fill 44 MiB.
const SEGMENTS_MAX: u64 = 14;
const ROUND_US: u64 = 80_000;
/// 1.5 MB/s, or 97 MB during a fault.
const BULK_BYTES_PER_ROUND: usize = 120_000;
const SMALL_BYTES: usize = 100;
/// A light writer appends in one of this many rounds, on average.
const LIGHT_ROUNDS: u64 = 6;
/// In the worst case, 10 s pass until the next probe, and three probes then time out after 5 s each.
const DETECTION_US: u64 = 30_000_000;
const SETTLING_US: u64 = 10_000_000;
const STEADY_US: u64 = 25_000_000;
/// An isolated leader reports an unknown outcome after 10 s. The retry must then succeed within one more second.
const STALL_US_MAX: u64 = 11_000_000;
const RECOVERY_US_MAX: u64 = 120_000_000;
