//! The remote calls of the peer port. A [`Call`] pairs a request with the type of its reply.
//!
//! A connection starts with one call. The caller uses [`call`](super::exchange::call), and the node responds with
//! [`Call::reply`], so code that expects or sends another type does not compile.
//!
//! The serialized names are part of the peer protocol. A node ignores unknown fields, so that a later version can add
//! some. That is why the structs without fields have braces.

use std::io;

use model::{NodeId, NodeLevel};
use registry::{RewindReport, TrimmedStreams};
use replication::control::{ClusterMap, ClusterRequest, ClusterResponse};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use telemetry::metrics::history::Sample;

use super::handshake::{Handshake, HandshakeReply};
use super::initial_cluster::InitialCluster;
use super::node_status::NodeStatus;

/// A request whose reply has a known type. It is sent as a variant of the enum `R`.
pub trait Call<R>: Into<R> + Clone {
    /// The reply to a call that has succeeded.
    type Reply: Serialize + DeserializeOwned;

    /// Encodes the response to this call.
    fn reply(&self, result: CallResult<Self::Reply>) -> EncodedResponse {
        EncodedResponse::new(&result)
    }
}

/// Declares an enum of requests, and implements [`Call`] for each of them.
#[macro_export]
macro_rules! calls {
    ($(#[$attribute:meta])* pub enum $requests:ident { $($call:ident -> $reply:ty,)+ }) => {
        $(#[$attribute])*
        #[derive(Debug, Serialize, Deserialize)]
        #[serde(tag = "type", rename_all = "kebab-case")]
        pub enum $requests {
            $(#[doc = concat!("See [`", stringify!($call), "`].")] $call($call),)+
        }

        $(
            impl From<$call> for $requests {
                fn from(call: $call) -> Self {
                    Self::$call(call)
                }
            }

            impl $crate::call::Call<$requests> for $call {
                type Reply = $reply;
            }
        )+
    };
}

calls! {
    /// The first message on a connection to the peer port.
    pub enum PeerRequest {
        Handshake -> HandshakeReply,
        GetStatus -> NodeStatus,
        Join -> Done,
        Admit -> Admitted,
        Control -> ClusterResponse,
        Drain -> Done,
        TransferLeadership -> Done,
        QueryUsage -> Done,
        TransferUsage -> Done,
        GetHistory -> Vec<Sample>,
        GetRewindReport -> RewindReport,
        GetTrimmedStreams -> Option<TrimmedStreams>,
        StoreLevel -> Done,
        Scrub -> ScrubProgress,
    }
}

/// Requests the node's status.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetStatus {
    /// Requests [`NodeStatus::map`] too, unless it has this digest.
    pub map_digest: Option<u64>,
}

/// Notifies a waiting node that it is an initial member of this new cluster. It replies once that is durable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Join {
    /// The cluster's ID and initial members.
    pub initial_cluster: InitialCluster,
    /// The caller's proof of the join secret.
    pub proof: Option<String>,
    /// The number of data groups, unless the cluster has an origin.
    pub groups_count: u32,
    /// The cluster's feature levels.
    pub level: NodeLevel,
}

/// Requests that a member add the caller, which is a waiting node, to its cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Admit {
    /// The address at which the other nodes must reach the waiting node.
    pub address: String,
    /// The caller's proof of the join secret.
    pub proof: Option<String>,
}

/// Passes an operator's request to the controller. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Control {
    /// The request.
    pub request: ClusterRequest,
}

/// Drains the node, so that it leads no group that another node can lead, or undoes that. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Drain {
    /// False to undo a drain.
    pub is_drained: bool,
}

/// Requests the progress of the node's scrubber. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Scrub {
    /// If true, the node first starts a pass.
    pub starts: bool,
}

/// The reply to [`Scrub`]. Times are in Unix milliseconds, on the node's clock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// The latest start of a pass on any shard before the request, or 0.
    pub last_started_ms: u64,
    /// Every shard has completed a pass that started at this time or later. 0 if some shard has completed none.
    pub verified_ms: u64,
    /// True if some shard has a pass in progress.
    pub is_running: bool,
    /// The approximate bytes that those passes have yet to read.
    pub remaining_bytes: u64,
    /// The ranges of corrupt records and the corrupt index tables that are not repaired.
    pub unrepaired_count: u64,
}

/// Transfers the leadership of a group that the node leads. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TransferLeadership {
    /// The ID of the Raft group.
    pub group: u32,
    /// The new leader.
    pub to: NodeId,
}

/// Requests the node's usage counts. The query and its result follow the reply. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueryUsage {}

/// Transfers one file of a leaving node's usage counts. Members only.
///
/// The contents follow the reply. The recipient sends another [`Done`] once they are durable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TransferUsage {
    /// The file's name.
    pub name: String,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// Requests the node's metric history. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetHistory {
    /// Selects the samples after this time, in Unix milliseconds.
    pub since_ms: u64,
}

/// Requests the report on the transactions that the latest restore or recovery has ended. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetRewindReport {}

/// Requests the streams that the recoveries of these Raft groups have trimmed. Members only.
///
/// The reply is `None` until all of the groups accept writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetTrimmedStreams {
    /// The IDs of the groups.
    pub groups: Vec<u32>,
}

/// Raises the node's feature levels during a finalization. It replies once they are durable. Members only.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoreLevel {
    /// The levels that the node must have at least.
    pub level: NodeLevel,
}

/// The reply to a call that has been carried out or is under way.
#[derive(Debug, Serialize, Deserialize)]
pub struct Done {}

/// The reply to [`Admit`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Admitted {
    /// The cache of a map that has the new node.
    #[serde(with = "super::map_text")]
    pub map: Option<ClusterMap>,
    /// The member's feature levels after the admission.
    pub level: NodeLevel,
}

/// The response to a call.
pub type CallResult<T> = Result<T, CallError>;

/// A node's reason for not carrying out a call, with a message for the operator.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum CallError {
    /// A retry would fail too.
    #[error("{0}")]
    Rejected(String),
    /// The cluster cannot handle the call now, but may in a few seconds.
    #[error("{0}")]
    Unavailable(String),
}

impl CallError {
    /// Returns a rejection whose message is `error` with its causes.
    #[must_use]
    pub fn rejected(error: anyhow::Error) -> Self {
        Self::Rejected(format!("{error:#}"))
    }

    /// Like [`Self::rejected`], for an error that a retry may resolve.
    #[must_use]
    pub fn unavailable(error: anyhow::Error) -> Self {
        Self::Unavailable(format!("{error:#}"))
    }
}

/// A rejection gets the kind `PermissionDenied`.
impl From<CallError> for io::Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(reason) => Self::new(io::ErrorKind::PermissionDenied, reason),
            CallError::Unavailable(reason) => Self::other(reason),
        }
    }
}

/// A [`CallResult`] as JSON. It comes from [`Call::reply`], or from a [`CallError`], which suits every call.
#[derive(Debug)]
pub struct EncodedResponse(Vec<u8>);

impl EncodedResponse {
    /// Returns the JSON text.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn new<T: Serialize>(result: &CallResult<T>) -> Self {
        Self(serde_json::to_vec(result).expect("every reply has a form in JSON"))
    }
}

impl From<CallError> for EncodedResponse {
    fn from(error: CallError) -> Self {
        Self::new::<Done>(&Err(error))
    }
}
