//! In-flight requests: the operation, its stream, and the stream's state when the request was sent.

use engine::event::{Op, ReadLimits, ReadStart, SessionId};
use model::config::Cipher;
use model::{BasinId, BasinName, FencingToken, GroupId, SecretHash, ShardId, StreamId, StreamName, TokenId};

use crate::attempts::LeaseOperation;
use crate::oracle::LifecycleRequest;

/// Identifies a stream by the indexes of its basin name and stream name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StreamRef {
    pub(super) basin: usize,
    pub(super) stream: usize,
}

/// The parts of a request that are needed to check its reply.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ClientRequestKind {
    Append {
        sets_token: Option<String>,
        fencing_token: Option<String>,
        cipher: Option<Cipher>,
    },
    Lease(LeaseOperation),
    OpenSession,
    CheckTail,
    Read {
        start: ReadStart,
        clamp: bool,
        may_follow: bool,
        limits: ReadLimits,
    },
    Follow {
        from: u64,
        /// Time at which the reader reached `from`.
        reached_us: u64,
        limits: ReadLimits,
    },
    CreateStream,
    EnsureStream,
    Reconfigure,
    GetConfig,
    DeleteStream,
    List(BasinId, ShardId),
    CreateBasin(BasinName),
    EnsureBasin(BasinName),
    ReconfigureBasin(BasinName),
    DeleteBasin(BasinName),
    /// The secret of the new token, and that of the issuing token if there is one.
    IssueToken(SecretHash, Option<SecretHash>),
    RevokeToken(TokenId),
    /// A request that gets no reply.
    NoReply,
}

/// The stream that a request addresses.
#[derive(Debug, Clone)]
pub(super) struct RequestTarget {
    pub(super) group: GroupId,
    pub(super) basin: BasinId,
    pub(super) stream: StreamName,
}

/// The state of a stream when a request was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct StateAtSend {
    pub(super) id: StreamId,
    /// Highest tail reported to any client.
    pub(super) reported_tail: u64,
    /// The durable tail.
    pub(super) tail: u64,
    /// Records below this sequence number were trimmed.
    pub(super) trim_point: u64,
    /// True if the stream was being deleted.
    pub(super) is_deleted: bool,
    /// Number of fencing token versions. `configs` counts configuration versions.
    pub(super) tokens: u64,
    pub(super) configs: u64,
    /// Number of lease versions.
    pub(super) leases: u64,
}

/// A request that has no reply yet.
#[derive(Debug, Clone)]
pub(super) struct PendingClientRequest {
    pub(super) client: usize,
    pub(super) shard: ShardId,
    pub(super) stream_ref: Option<StreamRef>,
    pub(super) kind: ClientRequestKind,
    pub(super) request_target: Option<RequestTarget>,
    pub(super) creates: bool,
    pub(super) sent_us: u64,
    /// Send time on the node's monotonic clock.
    pub(super) sent_mono_us: u64,
    pub(super) sent_wall_ms: u64,
    pub(super) before: Option<StateAtSend>,
}

impl PendingClientRequest {
    pub(super) fn new(
        client: usize,
        shard: ShardId,
        op: &Op,
        stream_ref: Option<StreamRef>,
        kind: ClientRequestKind,
        now_us: u64,
    ) -> Self {
        let target = op.target();
        let creates = op.creates_stream();
        let request_target =
            target.map(|t| RequestTarget { group: t.group, basin: t.basin_id, stream: t.stream.clone() });
        let sent_us = now_us;
        Self {
            client,
            shard,
            stream_ref,
            kind,
            request_target,
            creates,
            sent_us,
            sent_mono_us: 0,
            sent_wall_ms: 0,
            before: None,
        }
    }

    /// Returns true if `id` is the incarnation that had the name when the request was sent.
    pub(super) fn is_about(&self, id: StreamId) -> bool {
        self.before.is_some_and(|b| b.id == id)
    }

    /// Returns the incarnation that had the name when the request was sent.
    pub(super) fn incarnation(&self) -> Option<StreamId> {
        self.before.map(|before| before.id)
    }

    /// Returns the stream's number of lease versions when the request was sent.
    pub(super) fn lease_versions(&self, id: StreamId) -> u64 {
        self.before.filter(|before| before.id == id).map_or(1, |before| before.leases)
    }

    /// Returns whether the request may create or delete its stream.
    pub(super) fn lifecycle_request(&self) -> Option<LifecycleRequest> {
        if self.kind == ClientRequestKind::DeleteStream {
            Some(LifecycleRequest::Delete)
        } else {
            self.creates.then_some(LifecycleRequest::Create)
        }
    }
}

/// The options of an append.
#[derive(Debug, Clone, Default)]
pub(super) struct AppendOptions {
    pub(super) match_seq_num: Option<u64>,
    pub(super) fencing_token: Option<String>,
    pub(super) create: bool,
    pub(super) session: Option<(SessionId, u64)>,
}

pub(super) fn fencing_token(token: &str) -> FencingToken {
    FencingToken::try_from(token).expect("short")
}
