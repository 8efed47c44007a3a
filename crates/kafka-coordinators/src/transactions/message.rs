//! The requests and responses of the transaction coordinator.
//!
//! Nodes forward some of them in postcard encoding, which numbers variants and fields by position. The forwarded
//! variants must therefore precede the skipped ones, and must not change.

use std::collections::BTreeSet;

use model::BasinId;
use model::kafka::{ErrorCode, Marker, ProducerEpoch, TopicId, TransactionOutcome};
use serde::{Deserialize, Serialize};

use super::key::TransactionKey;
use super::limits::{FENCING_EPOCH, PARTICIPANT_BYTES};
use crate::serde_remote::{BasinIdDef, ProducerEpochDef, TopicIdDef, error_code};

/// A request to the transaction coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionRequest {
    /// Operates on one transactional ID.
    Transaction(TransactionKey, TransactionOp),
    /// Like `List`, but reads only the applied rows.
    ReadReplica(ListRequest),
    /// Makes commits wait, so that a backup can read a cut. The response is `Commits`.
    PauseCommits {
        /// The time after which commits resume by themselves, in milliseconds. 0 resumes them now.
        duration_ms: u32,
    },
    /// Like `Transaction`, for a client that may use only some participants. The response is `NeedsPermission` if the
    /// unfinished transaction has one outside this set.
    #[serde(skip)]
    Restricted(TransactionKey, TransactionOp, BTreeSet<Participant>),
    /// Returns a page of transactional IDs, in `Listed`.
    #[serde(skip)]
    List(ListRequest),
    /// Waits until markers are due, and returns them in `Markers`. A later request ends the wait with an empty list.
    #[serde(skip)]
    TakeMarkers,
    /// Reports the result of a delivery. The response is `Done`.
    #[serde(skip)]
    ReportMarker {
        /// An item of `Markers`.
        delivery: MarkerDelivery,
        /// True if the participant has committed the marker, does not need it, or has been deleted.
        is_done: bool,
    },
}

/// An operation on a transactional ID. It waits briefly if it needs the previous transaction to be complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionOp {
    /// Adds participants to the transaction, which starts if necessary. The response is `Confirmed`.
    Add {
        /// The producer that sent the request.
        #[serde(with = "ProducerEpochDef")]
        producer: ProducerEpoch,
        /// The participants to add.
        participants: Vec<Participant>,
    },
    /// Checks that the open transaction includes participants. The response is `Confirmed`.
    Verify {
        /// The producer that sent the request.
        #[serde(with = "ProducerEpochDef")]
        producer: ProducerEpoch,
        /// The participants to look up.
        participants: Vec<Participant>,
    },
    /// Aborts the open transaction for an operator, as its timeout would. The response is `Confirmed`.
    TimeOut {
        /// The producer of the transaction.
        #[serde(with = "ProducerEpochDef")]
        producer: ProducerEpoch,
    },
    /// Determines the outcome of a transaction that is open in a participant. The response is `Judged`.
    Judge(OpenPart),
    /// Aborts the open transaction, and fences all epochs of a producer ID. The response is `Fenced`.
    Fence {
        /// The producer ID. The operation has no effect if the transactional ID has another one.
        producer_id: u64,
    },
    /// Aborts the open transaction and starts a new epoch. The response is `Producer` or `NeedsProducerId`.
    #[serde(skip)]
    Init {
        /// The timeout of the producer's transactions, in milliseconds.
        timeout_ms: i32,
        /// The identity of a running producer that recovers from an error (KIP-360). `None` for a new producer.
        current: Option<ProducerEpoch>,
        /// An unused producer ID, after `NeedsProducerId`.
        new_producer_id: Option<u64>,
    },
    /// Commits or aborts the transaction. The response is `Producer` or `NeedsProducerId`.
    #[serde(skip)]
    End {
        /// The producer that sent the request.
        producer: ProducerEpoch,
        /// The requested outcome.
        outcome: TransactionOutcome,
        /// The protocol that the producer uses.
        version: TransactionVersion,
        /// An unused producer ID, after `NeedsProducerId`.
        new_producer_id: Option<u64>,
    },
    /// Returns the state of the ID, in `Described`.
    #[serde(skip)]
    Describe,
}

/// The response to a [`TransactionRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionResponse {
    /// The request was refused.
    Failed(#[serde(with = "error_code")] ErrorCode),
    /// The producer is the current one.
    Confirmed {
        /// For each participant of the request, true if the open transaction includes it.
        included: Vec<bool>,
        /// The number of the latest decided transaction, or 0. The open transaction will get a higher one.
        last_transaction_number: u64,
    },
    /// A page of transactional IDs.
    Listed {
        /// The IDs in ascending order.
        items: Vec<TransactionDescription>,
        /// The `after` of the next page, or `None` on the last page.
        resume_after: Option<TransactionKey>,
    },
    /// The state of the coordinator's commits.
    Commits(CommitStatus),
    /// The coordinator's knowledge of an open part.
    Judged(Verdict),
    /// The producer is fenced.
    Fenced {
        /// True if that has aborted a transaction.
        has_aborted: bool,
    },
    /// The request succeeded.
    #[serde(skip)]
    Done,
    /// The request succeeded, and the producer continues with this identity.
    #[serde(skip)]
    Producer(ProducerEpoch),
    /// The caller must allocate a producer ID, and repeat the request with it.
    #[serde(skip)]
    NeedsProducerId,
    /// The caller must authorize its client for these participants, and repeat the request with them.
    #[serde(skip)]
    NeedsPermission(BTreeSet<Participant>),
    /// The state of one transactional ID.
    #[serde(skip)]
    Described(TransactionDescription),
    /// The markers that the caller must deliver and report. Their decisions are committed.
    #[serde(skip)]
    Markers(Vec<MarkerDelivery>),
}

/// The part of a transaction that is open in one participant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OpenPart {
    /// The producer, with the epoch of the transaction.
    #[serde(with = "ProducerEpochDef")]
    pub producer: ProducerEpoch,
    /// The participant.
    pub participant: Participant,
    /// The number of the producer's last transaction that has ended in the participant, or 0.
    pub last_transaction_number: u64,
    /// The arrival time of its first record in Unix seconds, or 0.
    pub started_s: u32,
    /// True if a recovery may have lost its marker, so that the participant refuses the coordinator's markers.
    pub is_in_doubt: bool,
}

/// The knowledge of a coordinator about an [`OpenPart`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The coordinator will end it with a marker.
    Pending,
    /// The transaction was committed.
    Committed,
    /// The transaction was aborted.
    Aborted,
    /// The coordinator no longer knows the outcome, or the transaction is undecided and may have lost records.
    Unknown,
}

/// A partition or a consumer group that gets a marker at the end of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Participant {
    /// A partition in the producer's basin.
    Partition {
        /// The ID of the topic.
        #[serde(with = "TopicIdDef")]
        topic_id: TopicId,
        /// The zero-based index of the partition.
        index: u32,
    },
    /// The consumer group with this ID in the producer's basin.
    Group(String),
}

/// The value of Kafka's feature `transaction.version` that a producer uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionVersion {
    /// The producer keeps its epoch from one transaction to the next.
    V1,
    /// Each transaction has its own epoch (KIP-890).
    V2,
}

/// The position and the scope of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRequest {
    /// The basin whose IDs are listed.
    #[serde(with = "BasinIdDef")]
    pub basin: BasinId,
    /// The ID after which the page starts.
    pub after: Option<TransactionKey>,
    /// If true, only the IDs with an open or completing transaction are listed.
    pub only_unfinished: bool,
}

/// The state of a coordinator's commits, from which a backup learns whether its cut is consistent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitStatus {
    /// The Raft term of the coordinator.
    pub term: u64,
    /// A number that grows with every commit that the coordinator decides in this term.
    pub commits_count: u64,
    /// True if commits are paused, and every participant of every committed transaction has its marker.
    pub is_quiet: bool,
}

impl CommitStatus {
    /// Returns true if it is certain that the coordinator's group has decided no commit since it reported `earlier`.
    #[must_use]
    pub const fn has_no_commit_since(self, earlier: Self) -> bool {
        self.term == earlier.term && self.commits_count == earlier.commits_count
    }
}

/// A marker and its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkerDelivery {
    /// The transactional ID.
    pub key: TransactionKey,
    /// The destination.
    pub participant: Participant,
    /// The marker.
    pub marker: Marker,
    /// Set in the first delivery of an abort that the coordinator decided, so that the caller reports it once. The
    /// reason is not stored, so a failover before that delivery loses it.
    pub abort_reason: Option<AbortReason>,
}

/// The reason that the coordinator aborted a transaction without an EndTxn request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbortReason {
    /// The transaction was open for longer than the producer's `transaction.timeout.ms`.
    Timeout,
    /// Another producer has started with the transactional ID.
    NewProducer,
    /// The producer has requested a new epoch to recover from an error (KIP-360).
    ProducerRecovery,
    /// An operator has requested the abort.
    Operator,
    /// The transaction was open when a restore or a recovery rewound its coordinator or a participant.
    Restore,
}

/// A transactional ID and its latest transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionDescription {
    /// The transactional ID.
    pub key: TransactionKey,
    /// The state of the transaction.
    pub state: TransactionState,
    /// The current producer.
    #[serde(with = "ProducerEpochDef")]
    pub producer: ProducerEpoch,
    /// The timeout of the producer's transactions, in milliseconds.
    pub timeout_ms: u32,
    /// The start of the transaction in Unix milliseconds, or `None` in the state `Empty`.
    pub started_at_ms: Option<u64>,
    /// The participants of an unfinished transaction, in ascending order.
    pub participants: Vec<Participant>,
}

/// The state of the latest transaction of an ID. The numbers are stored, so they must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration, Serialize, Deserialize)]
#[repr(i32)]
pub enum TransactionState {
    /// The producer has not started a transaction yet.
    Empty = 0,
    /// The transaction is open.
    Ongoing = 1,
    /// The transaction is committed, and markers are outstanding.
    PrepareCommit = 2,
    /// The transaction is aborted, and markers are outstanding.
    PrepareAbort = 3,
    /// The transaction is committed in all participants.
    CompleteCommit = 4,
    /// The transaction is aborted in all participants.
    CompleteAbort = 5,
}

impl TransactionRequest {
    /// Returns the basin that the request concerns, if it concerns exactly one.
    #[must_use]
    pub const fn basin(&self) -> Option<BasinId> {
        match self {
            Self::Transaction(key, _) | Self::Restricted(key, ..) => Some(key.basin()),
            Self::List(list) | Self::ReadReplica(list) => Some(list.basin),
            Self::PauseCommits { .. } | Self::TakeMarkers | Self::ReportMarker { .. } => None,
        }
    }

    /// Returns the operation, if the request concerns one transactional ID.
    #[must_use]
    pub const fn op(&self) -> Option<&TransactionOp> {
        match self {
            Self::Transaction(_, op) | Self::Restricted(_, op, _) => Some(op),
            Self::List(_)
            | Self::ReadReplica(_)
            | Self::PauseCommits { .. }
            | Self::TakeMarkers
            | Self::ReportMarker { .. } => None,
        }
    }

    /// Returns true if the request may write for another reason than to end an open transaction. The host must then
    /// tell the coordinator whether the log is full.
    #[must_use]
    pub const fn may_start_work(&self) -> bool {
        use TransactionOp::{Add, End, Init};
        matches!(self.op(), Some(Init { .. } | Add { .. } | End { outcome: TransactionOutcome::Abort, .. }))
    }

    /// Returns true if the request may resume waiting ones, for which [`Self::may_start_work`] can be true.
    #[must_use]
    pub const fn may_resume_work(&self) -> bool {
        matches!(self, Self::ReportMarker { is_done: true, .. })
    }

    /// Returns true for the requests that the leader of a participant sends on behalf of a client, for reads, for
    /// backups, and for the end of transactions after a rewind.
    #[must_use]
    pub const fn may_be_forwarded(&self) -> bool {
        use TransactionOp::{Add, Fence, Judge, TimeOut, Verify};
        matches!(self, Self::Transaction(_, Add { .. } | Verify { .. } | TimeOut { .. } | Judge(_) | Fence { .. }))
            || matches!(self, Self::ReadReplica(_) | Self::PauseCommits { .. })
    }
}

impl AbortReason {
    /// Returns the description of the reason in the server's log.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::NewProducer => "new producer",
            Self::ProducerRecovery => "producer recovery",
            Self::Operator => "operator",
            Self::Restore => "restore",
        }
    }
}

impl Participant {
    /// Returns the memory that is counted for the participant, in bytes.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        match self {
            Self::Partition { .. } => PARTICIPANT_BYTES,
            Self::Group(id) => PARTICIPANT_BYTES + id.len(),
        }
    }
}

impl TransactionDescription {
    /// Returns true if the markers of this transaction may still end one that `producer` has opened in a participant.
    #[must_use]
    pub fn may_end(&self, producer: ProducerEpoch) -> bool {
        if !self.state.is_completing() {
            return self.state == TransactionState::Ongoing && self.producer == producer;
        }
        // The decision may have bumped the epoch, or replaced an ID whose epochs are exhausted.
        self.producer.id == producer.id || (self.producer.epoch == 0 && producer.epoch >= FENCING_EPOCH - 1)
    }
}

impl TransactionState {
    /// All states.
    pub const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::PrepareCommit,
        Self::PrepareAbort,
        Self::CompleteCommit,
        Self::CompleteAbort,
    ];

    /// Returns the name of the state in Kafka's protocol.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::PrepareCommit => "PrepareCommit",
            Self::PrepareAbort => "PrepareAbort",
            Self::CompleteCommit => "CompleteCommit",
            Self::CompleteAbort => "CompleteAbort",
        }
    }

    /// Returns the decision, if there is one.
    #[must_use]
    pub const fn outcome(self) -> Option<TransactionOutcome> {
        match self {
            Self::Empty | Self::Ongoing => None,
            Self::PrepareCommit | Self::CompleteCommit => Some(TransactionOutcome::Commit),
            Self::PrepareAbort | Self::CompleteAbort => Some(TransactionOutcome::Abort),
        }
    }

    /// Returns true if the transaction is decided, and markers are outstanding.
    #[must_use]
    pub const fn is_completing(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::PrepareAbort)
    }

    /// Returns true if the transaction is open or completing.
    #[must_use]
    pub const fn is_unfinished(self) -> bool {
        matches!(self, Self::Ongoing) || self.is_completing()
    }
}
