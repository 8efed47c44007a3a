//! Requests that wait for their answer: what was asked, of which stream, and what was true when it was sent.

use engine::event::{Op, ReadLimits, ReadStart, SessionId};
use model::config::Cipher;
use model::{BasinId, BasinName, FencingToken, GroupId, SecretHash, ShardId, StreamId, StreamName, TokenId};

use crate::attempts::LeaseAsk;
use crate::truth::Ask;

/// A stream by the positions of its names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) basin: usize,
    pub(super) stream: usize,
}

/// What was asked, as far as the answer is judged by it.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Asked {
    Append {
        sets_token: Option<String>,
        fencing_token: Option<String>,
        cipher: Option<Cipher>,
    },
    Lease(LeaseAsk),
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
        /// When it got there.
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
    /// With whose token, if with one.
    IssueToken(SecretHash, Option<SecretHash>),
    RevokeToken(TokenId),
    /// Is not answered.
    Nothing,
}

/// A stream as a request names it.
#[derive(Debug, Clone)]
pub(super) struct Named {
    pub(super) group: GroupId,
    pub(super) basin: BasinId,
    pub(super) stream: StreamName,
}

/// What was true of a stream when the request was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Before {
    pub(super) id: StreamId,
    /// The furthest tail that anybody had been told.
    pub(super) told_tail: u64,
    /// The durable tail.
    pub(super) tail: u64,
    /// Records below were gone.
    pub(super) trim_point: u64,
    /// It was being deleted.
    pub(super) is_deleted: bool,
    /// How many tokens and configurations it had had.
    pub(super) tokens: u64,
    pub(super) configs: u64,
    /// Likewise of leases.
    pub(super) leases: u64,
}

/// A request that is not answered.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    pub(super) client: usize,
    pub(super) shard: ShardId,
    pub(super) place: Option<Place>,
    pub(super) asked: Asked,
    pub(super) named: Option<Named>,
    pub(super) creates: bool,
    pub(super) sent_us: u64,
    /// The same on the node's clocks.
    pub(super) sent_mono_us: u64,
    pub(super) sent_wall_ms: u64,
    pub(super) before: Option<Before>,
}

impl Pending {
    pub(super) fn new(client: usize, shard: ShardId, op: &Op, place: Option<Place>, asked: Asked, now_us: u64) -> Self {
        let (target, creates) = (op.target(), op.creates());
        let named = target.map(|t| Named { group: t.group, basin: t.basin_id, stream: t.stream.clone() });
        let (sent_us, sent_mono_us, sent_wall_ms) = (now_us, 0, 0);
        Self { client, shard, place, asked, named, creates, sent_us, sent_mono_us, sent_wall_ms, before: None }
    }

    /// Whether the stream that it names is still the one of when it was sent.
    pub(super) fn is_about(&self, id: StreamId) -> bool {
        self.before.is_some_and(|b| b.id == id)
    }

    /// The stream that had the name when it was sent.
    pub(super) fn incarnation(&self) -> Option<StreamId> {
        self.before.map(|before| before.id)
    }

    /// How many leases the stream had had when it was sent.
    pub(super) fn leases_of(&self, id: StreamId) -> u64 {
        self.before.filter(|before| before.id == id).map_or(1, |before| before.leases)
    }

    /// What of existence it may change.
    pub(super) fn asks(&self) -> Option<Ask> {
        if self.asked == Asked::DeleteStream { Some(Ask::Delete) } else { self.creates.then_some(Ask::Create) }
    }
}

/// What an append has beside its records.
#[derive(Debug, Clone, Default)]
pub(super) struct Extra {
    pub(super) match_seq_num: Option<u64>,
    pub(super) fencing_token: Option<String>,
    pub(super) create: bool,
    pub(super) session: Option<(SessionId, u64)>,
}

pub(super) fn fencing_token(token: &str) -> FencingToken {
    FencingToken::try_from(token).expect("short")
}
