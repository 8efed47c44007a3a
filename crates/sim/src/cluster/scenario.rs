//! The scenarios of the cluster simulation, and the cluster that each of them needs.

use std::fmt;

use clap::ValueEnum;
use model::FeatureLevel;

use crate::rng::Rng;

/// The parameters that, together with a seed, determine a cluster run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scenario {
    pub(crate) kind: ScenarioKind,
    /// The number of machines. Each kind raises it to the least that it needs.
    pub(crate) nodes_count: u16,
    /// Simulated minutes of fault injection.
    pub(crate) minutes: u64,
    pub(crate) has_tier: bool,
    pub(crate) has_kafka: bool,
    /// True if idempotent writers run beside the other clients.
    pub(crate) has_writers: bool,
    /// True if clients with idempotency keys and epochs run beside the others.
    pub(crate) has_keys: bool,
    /// True if named consumers and unnamed subscriptions run beside the other clients.
    pub(crate) has_consumers: bool,
    /// True if the nodes have different numbers of shards, so that groups which share a log on one node are apart on
    /// another.
    pub(crate) is_multi_shard: bool,
    /// True if the cluster starts at the base feature level, and is finalized during the run.
    pub(crate) has_upgrade: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScenarioKind {
    /// Random faults only. Some seeds grow from one node, run without the controller, or fill the logs.
    Faults,
    /// Random faults while an operator works on the cluster.
    Operator(Procedure),
    /// A random combination of features in each seed, with these procedures at once. See [`Scenario::draw_swarm`].
    Swarm(SwarmProcedures),
    /// See [`lasting`](super::lasting).
    Lasting,
    /// See [`stalled_group`](super::stalled_group).
    StalledGroup,
    /// See [`slow_nodes`](super::slow_nodes).
    SlowNodes,
    /// See [`races`](super::races).
    Races,
    /// See [`damage`](super::damage).
    Damage,
}

/// The procedures that a seed of the swarm has drawn.
pub(crate) type SwarmProcedures = [Option<Procedure>; 4];

/// The work of an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Procedure {
    /// Grow a single server with data to three nodes, and then to all
    Grow,
    /// Add, remove and lose nodes, move replicas, and lose zones. Needs nine nodes
    Scale,
    /// Start nodes from old backups of their data directories
    Backups,
    /// Lose the quorum of a group for good, and recover it. Needs seven nodes
    Recover,
    /// Fail, unmount, replace and add the drives of nodes
    Drives,
    /// Put old copies of all data directories back, with a tier. One server, or at least three nodes
    Copies,
}

impl Procedure {
    const fn nodes_min(self) -> u16 {
        match self {
            Self::Grow | Self::Backups | Self::Drives | Self::Copies => 3,
            Self::Recover => 7,
            Self::Scale => 9,
        }
    }
}

impl Scenario {
    /// Returns the scenario that a seed runs.
    pub(super) fn resolve(self, seed: u64) -> Self {
        let Self { kind, nodes_count, has_tier, .. } = self;
        let grows = kind == ScenarioKind::Faults && nodes_count >= 3 && seed.is_multiple_of(VARIANTS_COUNT);
        let nodes_count = match kind {
            ScenarioKind::Faults if self.is_multi_shard => nodes_count.max(3),
            ScenarioKind::Faults => nodes_count,
            ScenarioKind::Operator(Procedure::Copies) if nodes_count == 1 => 1,
            ScenarioKind::Operator(procedure) => nodes_count.max(procedure.nodes_min()),
            ScenarioKind::Swarm(_) => return self.draw_swarm(seed),
            ScenarioKind::Lasting | ScenarioKind::StalledGroup | ScenarioKind::SlowNodes => {
                nodes_count.clamp(3, INITIAL_MEMBERS_MAX)
            }
            ScenarioKind::Races => INITIAL_MEMBERS_MAX,
            ScenarioKind::Damage if nodes_count == 1 => 1,
            ScenarioKind::Damage => 3,
        };
        let kind = if grows { ScenarioKind::Operator(Procedure::Grow) } else { kind };
        let has_tier = has_tier || kind == ScenarioKind::Lasting || self.has(Procedure::Copies);
        Self { kind, nodes_count, has_tier, ..self }
    }

    /// Enables each feature with a chance of one half, in addition to those that are enabled already (Groce et al.,
    /// "Swarm Testing", ISSTA '12).
    ///
    /// One seed in four puts old copies back, in place of drives, resizing, Kafka and consumers.
    fn draw_swarm(self, seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x7377_6172);
        let procedures = [Procedure::Drives, Procedure::Scale, Procedure::Recover];
        let [drives, scale, recover] = procedures.map(|procedure| rng.one_in(2).then_some(procedure));
        let has_copies = Rng::new(seed ^ 0x636f_7069_6573).one_in(4) && !self.has_kafka && !self.has_consumers;
        let procedures =
            if has_copies { [None, None, recover, Some(Procedure::Copies)] } else { [drives, scale, recover, None] };
        let nodes_min = procedures.into_iter().flatten().map(Procedure::nodes_min).max().unwrap_or(3);
        Self {
            kind: ScenarioKind::Swarm(procedures),
            nodes_count: self.nodes_count.max(nodes_min),
            minutes: self.minutes,
            has_tier: rng.one_in(2) || self.has_tier || has_copies,
            has_kafka: (rng.one_in(2) || self.has_kafka) && !has_copies,
            has_writers: rng.one_in(2) || self.has_writers,
            has_consumers: (rng.one_in(2) || self.has_consumers) && !has_copies,
            is_multi_shard: rng.one_in(2) || self.is_multi_shard,
            has_keys: self.has_keys,
            has_upgrade: self.has_upgrade,
        }
    }

    /// Returns the procedures that operators work on.
    pub(super) fn procedures(&self) -> impl Iterator<Item = Procedure> + use<> {
        let procedures = match self.kind {
            ScenarioKind::Operator(procedure) => [Some(procedure), None, None, None],
            ScenarioKind::Swarm(procedures) => procedures,
            ScenarioKind::Faults
            | ScenarioKind::Lasting
            | ScenarioKind::StalledGroup
            | ScenarioKind::SlowNodes
            | ScenarioKind::Races
            | ScenarioKind::Damage => [None; 4],
        };
        procedures.into_iter().flatten()
    }

    pub(super) fn has(&self, procedure: Procedure) -> bool {
        self.procedures().any(|it| it == procedure)
    }

    /// Returns true if an operator rewinds the history of groups.
    pub(super) fn has_rewinds(&self) -> bool {
        self.has(Procedure::Recover) || self.has(Procedure::Copies)
    }

    /// Returns true if the cluster has more nodes than can be initial members. It then gets more groups, and less load.
    pub(super) const fn is_large(&self) -> bool {
        self.nodes_count > INITIAL_MEMBERS_MAX
    }

    /// Every fifth upgrade starts at the level of the previous release, and the others at that of the oldest backups.
    pub(super) const fn initial_level(&self, seed: u64) -> FeatureLevel {
        if !self.has_upgrade {
            FeatureLevel::LATEST
        } else if seed.is_multiple_of(5) {
            FeatureLevel::PREVIOUS
        } else {
            FeatureLevel::BASE
        }
    }

    pub(super) fn initial_members_count(&self) -> usize {
        if self.has(Procedure::Grow) || self.kind == ScenarioKind::Races {
            1
        } else if self.is_large() {
            3
        } else {
            usize::from(self.nodes_count)
        }
    }

    /// Returns the number of data groups.
    pub(super) fn groups_count(&self) -> u32 {
        match self.kind {
            // Each node is the home of one data group.
            ScenarioKind::Lasting | ScenarioKind::SlowNodes => u32::from(self.nodes_count),
            ScenarioKind::StalledGroup | ScenarioKind::Races => 3,
            _ if self.is_large() => 10,
            _ if self.has(Procedure::Drives) => 8,
            _ if self.is_multi_shard => 4,
            ScenarioKind::Faults | ScenarioKind::Operator(_) | ScenarioKind::Swarm(_) | ScenarioKind::Damage => 2,
        }
    }

    pub(super) const fn streams_count(&self) -> usize {
        if self.is_large() { 3 * STREAMS } else { STREAMS }
    }

    /// Returns the time from which the cluster has a controller. Until then it consists of its initial members, and has
    /// no configuration entries.
    pub(super) fn controller_from_us(&self, seed: u64, rng: &mut Rng) -> u64 {
        match (self.kind, seed % VARIANTS_COUNT) {
            _ if self.is_large() || self.has_consumers => 0,
            (ScenarioKind::Faults, 2) | (ScenarioKind::Lasting | ScenarioKind::StalledGroup, 2 | 3) => u64::MAX,
            (ScenarioKind::Faults, 3) => rng.between(5_000_000, 30_000_000),
            _ => 0,
        }
    }

    /// Returns true if a client fills the logs in this run.
    pub(super) fn fills_logs(&self, seed: u64) -> bool {
        let is_plain = self.kind == ScenarioKind::Faults && !self.is_large() && !self.is_multi_shard;
        is_plain && seed.is_multiple_of(DISK_FULL_SEED_PERIOD)
    }
}

/// Formats the options of `millrace-sim` that select the scenario.
impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--nodes {} --minutes {}", self.nodes_count, self.minutes)?;
        match self.kind {
            ScenarioKind::Faults => {}
            ScenarioKind::Operator(procedure) => write!(f, " --operator {}", format!("{procedure:?}").to_lowercase())?,
            ScenarioKind::Swarm(_) => f.write_str(" --swarm")?,
            ScenarioKind::Lasting => f.write_str(" --lasting")?,
            ScenarioKind::StalledGroup => f.write_str(" --stalled-group")?,
            ScenarioKind::SlowNodes => f.write_str(" --slow-nodes")?,
            ScenarioKind::Races => f.write_str(" --races")?,
            ScenarioKind::Damage => f.write_str(" --damage")?,
        }
        let flags = [
            (self.has_tier, "tier"),
            (self.has_kafka, "kafka"),
            (self.has_writers, "writers"),
            (self.has_keys, "keys"),
            (self.has_consumers, "consumers"),
            (self.is_multi_shard, "multi-shard"),
            (self.has_upgrade, "upgrade"),
        ];
        flags.into_iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, flag)| write!(f, " --{flag}"))
    }
}

/// The number of streams that the clients of a small cluster share.
pub(super) const STREAMS: usize = 6;
const INITIAL_MEMBERS_MAX: u16 = 5;
/// The remainder of a seed by this number selects how the cluster starts.
const VARIANTS_COUNT: u64 = 5;
/// One in this many seeds fills the logs.
const DISK_FULL_SEED_PERIOD: u64 = 3;
