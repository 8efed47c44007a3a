//! The invariants that the simulator checks, and the violation that ends a run.

use std::fmt;

use engine::shard::RecoveryError;
use replication::control::Undecodable;
use tiering::TierError;

/// A violated invariant. The first violation ends the run, because later ones would only be noise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant, as listed in docs/contributors/verification.md.
    pub rule: Rule,
    /// Description of the observed behaviour.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule.name(), self.message)
    }
}

impl Violation {
    /// Prefixes the message with a stream name.
    pub(crate) fn in_stream(self, stream: &model::StreamName) -> Self {
        Self { message: format!("stream `{stream}`: {}", self.message), ..self }
    }
}

/// Returns a violation as the `Err` of a check.
pub(crate) fn violated<T>(rule: Rule, message: impl Into<String>) -> Result<T, Violation> {
    Err(Violation { rule, message: message.into() })
}

/// A violated invariant of a cluster, storage-class or restore scenario. These have a description but no [`Rule`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ScenarioViolation(pub(crate) String);

#[cfg(feature = "mutations")]
impl ScenarioViolation {
    /// Attributes the violation to the rule that stands for its scenario.
    pub(crate) fn with_rule(self, rule: Rule) -> Violation {
        Violation { rule, message: self.0 }
    }
}

impl From<RecoveryError> for ScenarioViolation {
    fn from(error: RecoveryError) -> Self {
        Self(error.to_string())
    }
}

impl From<Undecodable> for ScenarioViolation {
    fn from(error: Undecodable) -> Self {
        Self(error.to_string())
    }
}

impl From<TierError> for ScenarioViolation {
    fn from(error: TierError) -> Self {
        Self(error.to_string())
    }
}

/// Builds a [`ScenarioViolation`] from the arguments of `format!`.
macro_rules! violation {
    ($($arguments:tt)*) => {
        $crate::violation::ScenarioViolation(format!($($arguments)*))
    };
}
pub(crate) use violation;

macro_rules! rules {
    ($($variant:ident, $name:literal;)*) => {
        /// An invariant that must always hold.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Rule {
            $(#[doc = $name] $variant,)*
        }

        impl Rule {
            /// All invariants.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Returns the invariant as a sentence.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

rules! {
    AckedIsDurable, "acknowledged data is decodable from synced bytes";
    Dense, "sequence numbers have no gaps";
    Atomic, "batches are atomic and intact";
    SentOnce, "the log has no unsent, duplicate or rejected appends";
    Timestamps, "timestamps never decrease or lie in the future";
    Conditions, "an append is admitted only if its condition held";
    ConditionsDurable, "a failed condition is reported only from durable state";
    ReadCommitted, "no read goes beyond the durable tail";
    ReadContents, "a read returns the appended records";
    TailWindow, "a reported tail is neither stale nor premature";
    TrimLawful, "records are removed only by trim, expiry or deletion";
    DeleteLawful, "streams are deleted only on request or by their configuration";
    Existence, "replies about existence are correct";
    Configuration, "every configuration was requested";
    Fenced, "the active fencing token is enforced";
    Leases, "a lease is exclusive, durable and valid for its full duration";
    Encrypted, "records are encrypted with exactly their stream's cipher";
    Consensus, "hard state never regresses, and entries are consecutive and match their frames";
    Chain, "extents are chained, epochs increase, and live extents are never overwritten";
    Recycle, "no segment is recycled while it is needed";
    Budget, "every resource limit is respected";
    RepliedOnce, "every request gets exactly one reply";
    Recovery, "recovery after a crash restores the exact state";
    Restore, "a restore keeps everything that a catalog lists and reports every loss";
    CorruptionReported, "corruption is reported and never served";
    Basins, "workers see only durable basins";
    Tokens, "workers see only durable access tokens, and each token is issued once";
    SessionOrder, "the inputs of a session are applied in order, none after a failure";
    History, "the clients' history is linearizable";
    NoPanic, "the shard's internal invariants hold";
    Liveness, "service resumes after faults end";
    Replicated, "acknowledged data is on a quorum of disks, and replicas agree";
    Classes, "a name refers to one stream at a time, across classes and owners";
    Kafka, "Kafka records, offsets and assignments are neither lost nor duplicated";
    Subscriptions, "subscribers receive every record in order, and replicas agree on their positions";
    Erasure, "deleted bytes are gone at the erasure deadline";
    Overload, "an overloaded shard keeps the order of appends, starves nothing and wastes no work";
    Keys, "a key is stored once within its window, and no lower epoch follows a stored one";
    FeatureLevels, "no new format appears before every member requires its level";
    LogOwnership, "a log is opened only by the shards that wrote it";
}
