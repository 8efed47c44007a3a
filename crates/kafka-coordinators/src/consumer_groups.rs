//! The group coordinator: membership of consumer groups, and their committed offsets.
//!
//! Each data group's leader runs one [`GroupCoordinator`] for the consumer groups that hash to it. The states,
//! transitions and error codes are those of Apache Kafka's two group protocols: `classic`, and `consumer` (KIP-848).
//!
//! Offsets, generations and the members that have an assignment are stored in keyed rows. Timers and waiting requests
//! are volatile, and exist only for groups that have members. After a failover, a stable group continues without a
//! rebalance, and its session timeouts start again.
//!
//! Membership (`classic`, `consumer`) and offsets (`offsets`, `transaction`, `expiry`, `eviction`) are separate, so a
//! group keeps its offsets when it changes its protocol.

mod active;
mod assignors;
mod classic;
mod consumer;
mod context;
mod coordinator;
mod eviction;
mod expiry;
mod forwarded;
mod group;
mod key;
pub mod limits;
mod membership;
mod offsets;
mod pending;
mod replica;
mod request;
mod response;
mod restore_sweep;
mod rows;
mod scan;
mod subscription;
#[cfg(test)]
mod tests;
mod topics;
mod transaction;
mod verification;

pub use assignors::Assignor;
pub use consumer::check_subscription_size;
pub use context::GroupConfig;
pub use coordinator::GroupCoordinator;
pub use eviction::{Eviction, Unused};
pub use key::{GroupKey, TopicPartition};
pub use offsets::split_commit;
pub use replica::read_replica;
pub use request::{
    CommitRequest, CommittedOffset, ConsumerHeartbeat, GroupOp, GroupRequest, JOIN_EPOCH, JoinRequest, LEAVE_EPOCH,
    MemberAuthority, MemberIdentity, Membership, Protocol, ReplicaRead, STATIC_LEAVE_EPOCH, SyncRequest,
    TransactionalCommit,
};
pub use response::{
    ConsumerGroupDescription, ConsumerMemberDescription, GroupDescription, GroupListing, GroupResponse, GroupState,
    GroupTransaction, GroupType, Joined, MemberDescription, MemberTokens, Page, Reconciled, Synced,
};
pub use subscription::{CONSUMER_PROTOCOL_TYPE, encode_assignment, visit_assignment};
pub use topics::{PartitionId, ResolvedTopics, TopicInfo, TopicMatcher, TopicQuery, indexes_by_topic};
pub use verification::{Verification, VerificationGuard};
