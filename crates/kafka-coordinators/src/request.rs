//! The requests that a shard passes to its coordinators, and their responses.

use model::BasinId;
use registry::{RegistryRequest, RegistryResponse};

use crate::consumer_groups::{GroupOp, GroupRequest, GroupResponse};
use crate::transactions::{TransactionOp, TransactionRequest, TransactionResponse};

/// A request to one of the coordinators of a Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CoordinatorRequest {
    /// For the registry, in the metadata group.
    Registry(RegistryRequest),
    /// For the group coordinator, in a data group.
    Groups(GroupRequest),
    /// For the transaction coordinator, in a data group.
    Transactions(TransactionRequest),
}

/// The response to a [`CoordinatorRequest`] of the same variant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CoordinatorResponse {
    /// From the registry.
    Registry(RegistryResponse),
    /// From the group coordinator.
    Groups(GroupResponse),
    /// From the transaction coordinator.
    Transactions(TransactionResponse),
}

impl CoordinatorRequest {
    /// Returns the basin that the request concerns, if it concerns exactly one.
    #[must_use]
    pub const fn basin(&self) -> Option<BasinId> {
        match self {
            Self::Registry(request) => request.basin(),
            Self::Groups(request) => request.basin(),
            Self::Transactions(request) => request.basin(),
        }
    }

    /// Returns true if the host must refuse the request while the rows are at their bound. The group coordinator makes
    /// that decision itself, because it can distinguish new rows from replaced ones.
    #[must_use]
    pub const fn needs_memory(&self) -> bool {
        matches!(self, Self::Registry(request) if request.may_grow())
    }

    /// Returns true if the request can store a client's change. A halted deployment rejects it.
    #[must_use]
    pub const fn is_client_write(&self) -> bool {
        self.needs_log_space()
            || match self {
                Self::Registry(request) => request.reclaims_space(),
                Self::Groups(request) => {
                    matches!(request, GroupRequest::Group(_, GroupOp::Delete | GroupOp::DeleteOffsets(_)))
                }
                Self::Transactions(request) => !matches!(request.op(), None | Some(TransactionOp::Describe)),
            }
    }

    /// Returns true if clients can write without limit by repeating the request. It must then leave the end of a full
    /// log to the writes that free space.
    #[must_use]
    pub const fn needs_log_space(&self) -> bool {
        match self {
            Self::Registry(
                RegistryRequest::RaiseFeatureLevel { .. }
                | RegistryRequest::RegisterListeners { .. }
                | RegistryRequest::RecordRewinds(_),
            ) => false,
            Self::Registry(request) => !request.reclaims_space(),
            // The coordinator refuses such writes itself, because the same requests can also end a transaction.
            Self::Transactions(_) => false,
            Self::Groups(GroupRequest::Group(_, GroupOp::ConsumerHeartbeat(heartbeat))) => heartbeat.changes_member(),
            // Even without assignments, the leader's sync stores the metadata of all members.
            Self::Groups(request) => {
                matches!(
                    request,
                    GroupRequest::Group(
                        _,
                        GroupOp::Join(_) | GroupOp::Sync(_) | GroupOp::Commit(_) | GroupOp::CommitInTransaction(_)
                    )
                )
            }
        }
    }

    /// Returns true for the requests that a consumer needs to get its partitions.
    #[must_use]
    pub const fn changes_membership(&self) -> bool {
        matches!(
            self,
            Self::Groups(GroupRequest::Group(_, GroupOp::Join(_) | GroupOp::Sync(_) | GroupOp::ConsumerHeartbeat(_)))
        )
    }

    /// Returns true if the response may wait for the requests of other members of a consumer group.
    #[must_use]
    pub const fn waits_for_members(&self) -> bool {
        matches!(self, Self::Groups(GroupRequest::Group(_, GroupOp::Join(_) | GroupOp::Sync(_))))
    }

    /// Returns true if the request only reads applied rows, so that a follower could serve it too.
    #[must_use]
    pub const fn is_replica_read(&self) -> bool {
        matches!(
            self,
            Self::Groups(GroupRequest::ReadReplica(..)) | Self::Transactions(TransactionRequest::ReadReplica(_))
        )
    }

    /// Returns true if the request shows where the clients of its Raft group are. Markers, and requests on behalf of
    /// a participant, only show where other groups have their leaders.
    #[must_use]
    pub const fn counts_as_load(&self) -> bool {
        match self {
            Self::Registry(request) => !matches!(request, RegistryRequest::RecordTokenUse { .. }),
            Self::Groups(request) => !matches!(
                request,
                GroupRequest::WriteMarker(..) | GroupRequest::ListTokens { .. } | GroupRequest::ReadReplica(_)
            ),
            Self::Transactions(request) => {
                matches!(request.op(), Some(TransactionOp::End { .. }))
            }
        }
    }

    /// Returns true if a node may forward the request to the leader. Members find their coordinator themselves.
    #[must_use]
    pub const fn may_be_forwarded(&self) -> bool {
        match self {
            Self::Registry(_) => true,
            Self::Groups(GroupRequest::Group(_, op)) => op.may_be_forwarded(),
            Self::Groups(request) => matches!(request, GroupRequest::WriteMarker(..) | GroupRequest::ReadReplica(_)),
            Self::Transactions(request) => request.may_be_forwarded(),
        }
    }

    /// Encodes the request for another node. The result is invalid if the request must not be forwarded.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Registry(request) => [vec![CLUSTER_TAG], request.encode()].concat(),
            Self::Groups(GroupRequest::ReadReplica(read)) => {
                postcard::to_vec(&(GROUP_READ_TAG, read)).unwrap_or_default()
            }
            Self::Groups(GroupRequest::Group(key, op)) => op.encode(key, vec![GROUP_OP_TAG]),
            Self::Groups(request) => [vec![GROUPS_TAG], request.encode()].concat(),
            Self::Transactions(request) => postcard::to_vec(&(TRANSACTIONS_TAG, request)).unwrap_or_default(),
        }
    }

    /// Decodes the output of [`CoordinatorRequest::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (&CLUSTER_TAG, body) => RegistryRequest::decode(body).map(Self::Registry),
            (&GROUP_READ_TAG, body) => postcard::from_bytes(body).ok().map(GroupRequest::ReadReplica).map(Self::Groups),
            (&GROUP_OP_TAG, body) => GroupOp::decode(body).map(Self::Groups),
            (&GROUPS_TAG, body) => GroupRequest::decode(body).map(Self::Groups),
            (&TRANSACTIONS_TAG, body) => postcard::from_bytes(body).ok().map(Self::Transactions),
            _ => None,
        }
    }
}

impl CoordinatorResponse {
    /// Encodes the response to a forwarded request.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Registry(response) => [vec![CLUSTER_TAG], response.encode()].concat(),
            Self::Groups(response) => [vec![GROUPS_TAG], response.encode()].concat(),
            Self::Transactions(response) => postcard::to_vec(&(TRANSACTIONS_TAG, response)).unwrap_or_default(),
        }
    }

    /// Decodes the output of [`CoordinatorResponse::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (&CLUSTER_TAG, body) => RegistryResponse::decode(body).map(Self::Registry),
            (&GROUPS_TAG, body) => GroupResponse::decode(body).map(Self::Groups),
            (&TRANSACTIONS_TAG, body) => postcard::from_bytes(body).ok().map(Self::Transactions),
            _ => None,
        }
    }
}

/// The first byte of a message of the registry.
const CLUSTER_TAG: u8 = 1;
/// The first byte of a message of the transaction coordinator.
const TRANSACTIONS_TAG: u8 = 70;
/// The first byte of a message of the group coordinator.
const GROUPS_TAG: u8 = 80;
/// The first byte of a read of the rows of consumer groups.
const GROUP_READ_TAG: u8 = 81;
/// The first byte of an operation of the admin API on a consumer group.
const GROUP_OP_TAG: u8 = 82;
