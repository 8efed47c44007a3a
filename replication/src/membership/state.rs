//! The durable membership state of one replica, and the rules by which recovery advances it.

use model::NodeId;
use model::lineage::RESTORE_TERM_STEP;
use model::planted_bugs::planted;

use super::{Configuration, Member, MemberId, Role, Store};
use crate::entry::{EntryHeader, HardState, RecoveredRaftState};

/// The persistent membership state of a replica. A checkpoint stores it together with the applied index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberState {
    /// The replica's ID. The configuration lacks it once the replica has applied its own removal.
    pub id: MemberId,
    /// The store for which the replica was created. The replica is silent if its node has lost state since.
    pub store: Store,
    /// The last configuration that the replica has applied, or the one with which it was created.
    pub configuration: Configuration,
    /// The last entry of a log that a snapshot has discarded. A candidate with an older log gets no vote.
    pub last_discarded: EntryId,
}

/// The term and index of a Raft entry. Their order is the one by which Raft compares logs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

impl MemberState {
    /// Returns the state with which the replicas of the initial member `node` start. A checkpoint need not store it.
    #[must_use]
    pub fn of_initial_member(node: NodeId, initial_members: &[NodeId]) -> Self {
        Self::new(
            MemberId::of_initial_member(node),
            Store { node, epoch: 0 },
            Configuration::of_initial_members(initial_members),
        )
    }

    /// Returns the state of a restored group whose only voter is `node`, which is not an initial member of the cluster.
    ///
    /// The revision is above that of the group's first target, which has no voters. The leader therefore ignores that
    /// target, and the controller replaces it.
    #[must_use]
    pub fn of_restored(node: NodeId) -> Self {
        let mut state = Self::of_initial_member(node, &[node]);
        state.configuration.revision = 1;
        state
    }

    /// Returns the state of a new replica, or `None` unless `configuration` is valid and has a learner on `store`.
    ///
    /// The caller must never use one ID twice: it must make the state durable before the replica acknowledges anything,
    /// and remember the ID after the replica's removal.
    #[must_use]
    pub fn of_learner(store: Store, configuration: &Configuration) -> Option<Self> {
        let member = configuration.member(store.node).filter(|it| it.store == store && it.role == Role::Learner)?;
        configuration.is_valid().then(|| Self::new(member.id, store, configuration.clone()))
    }

    /// Applies the configuration in the committed entry at `index`. Returns false if it has no effect.
    ///
    /// A configuration has no effect if it is not newer than the current one. It has none on any replica if it is not
    /// valid, or was meant for an entry with another index.
    pub fn apply(&mut self, index: u64, configuration: &Configuration) -> bool {
        let is_next = index == configuration.index && index > self.configuration.index && configuration.is_valid();
        if is_next {
            self.configuration = configuration.clone();
        }
        is_next
    }

    /// Returns the last of the recovered, unapplied entries that must be committed, whatever commit index was stored.
    ///
    /// Replay applies the entries up to it, with their configurations, and repeats this until the result is `None`.
    /// `store` is [`ReplicaConfig::store`](crate::ReplicaConfig::store).
    ///
    /// - A leader proposes a configuration entry only after the previous one is committed.
    /// - A sole voter is a quorum, and no other node can be elected to overwrite its entries (Raft paper, section
    ///   5.4.2). That holds up to the next configuration entry, which may add voters.
    #[must_use]
    pub fn infer_commit(&self, store: Store, unapplied: impl IntoIterator<Item = EntryHeader>) -> Option<u64> {
        let mut is_quorum = self.configuration.is_sole_voter(self.id);
        let mut commit = None;
        let mut last_change = None;
        for entry in unapplied {
            if is_quorum && entry.index > self.configuration.index {
                commit = Some(entry.index);
            }
            if entry.is_configuration() {
                let previous = last_change.replace(entry.index);
                commit = commit.max(planted!(previous, RecoveryTwoConfigurationsBehind => None));
                planted!(is_quorum = false, SoleVoterCommitsPastChange => ());
            }
        }
        commit.filter(|_| store.covers(self.store))
    }

    /// Returns the state in which this replica is the only voter of a group that has lost its quorum for good, or
    /// `None` if the replica is partial or has unapplied entries.
    ///
    /// The index, term and revision jump beyond any that the lost replicas can have reached. The term advances as in a
    /// restore (docs/contributors/design/recovery.md#rewinds). See [`MemberState::of_sole_voter`] for the procedure.
    #[must_use]
    pub fn force_sole_voter(&self, store: Store, recovered: &RecoveredRaftState) -> Option<(Self, RecoveredRaftState)> {
        let is_applied = recovered.entries.last().is_none_or(|last| last.index <= recovered.applied_index);
        let index = recovered.applied_index + FORCED_STEP;
        let start = EntryId { term: recovered.hard_state.term + RESTORE_TERM_STEP, index };
        let revision = self.configuration.revision + FORCED_STEP;
        (is_applied && !recovered.is_partial).then(|| Self::of_sole_voter(store, start, revision))
    }

    /// Returns the state of a group that continues after the entry `start`, with a new member on `store` as its only
    /// voter. No replica of the group may ever have reached that index, term or revision.
    ///
    /// The survivor with the newest log continues the group. It may be silent, but not partial.
    ///
    /// 1. It applies its whole log, because any of its entries may have been acknowledged.
    /// 2. It writes the result of this function to a checkpoint that ignores the earlier log, as after a snapshot.
    /// 3. Once that is durable, it starts a new [`Replica`](crate::Replica).
    ///
    /// That replica ignores all earlier members. The other survivors may have applied entries that it lacks. They must
    /// discard their state, and return as new learners when a target lists them.
    #[must_use]
    pub fn of_sole_voter(store: Store, start: EntryId, revision: u64) -> (Self, RecoveredRaftState) {
        let EntryId { term, index } = start;
        let voter = Member { id: MemberId(index), store, role: Role::Voter };
        let hard_state = HardState { term, vote: 0, commit: index };
        (
            Self::new(voter.id, store, Configuration { index, revision, members: vec![voter] }),
            RecoveredRaftState { hard_state, applied_index: index, applied_term: term, ..Default::default() },
        )
    }

    fn new(id: MemberId, store: Store, configuration: Configuration) -> Self {
        Self { id, store, configuration, last_discarded: EntryId::default() }
    }
}

/// The number of indexes and revisions that a forced configuration skips. A busy group needs more than a year for so
/// many entries.
const FORCED_STEP: u64 = 1 << 40;
