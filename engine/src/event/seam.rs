//! What a shard is told ([`Event`]) and what it asks for ([`Effect`]). Fronts, disks, timers and other groups are the
//! driver's business.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{BasinChange, BasinId, GroupId, ShardId, TokenChange};
use replication::ReplicaId;
use table::TableId;

use super::reply::Reply;
use super::request::{ReplyTo, Request};
use crate::format::peer::PeerMessage;
use crate::log::space::PrepareFailure;
use crate::log::tables::{TableDone, TableJob};
use crate::log::tier::{TierDone, TierJob};
use crate::log::{Lsn, SegmentNo};

/// The time, as an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// Monotonic microseconds from an arbitrary start; for deadlines and latencies.
    pub mono_us: u64,
    /// Milliseconds since the Unix epoch; for timestamps and ages. May jump.
    pub wall_ms: u64,
}

/// What happened.
#[derive(Debug)]
pub enum Event {
    /// A front asked.
    Request(Request),
    /// The driver has handed over all it had: time to write, if there is anything to write. It follows every other event, before
    /// the driver rests.
    BurstEnd,
    /// The extent that begins at `lsn` is on stable storage. Any order; the shard acknowledges the contiguous prefix.
    ExtentDurable {
        /// Its start.
        lsn: Lsn,
    },
    /// An [`Effect::ReadLog`] ended.
    LogRead {
        /// Which.
        id: LogReadId,
        /// Exactly the bytes asked for.
        result: Result<Bytes, ReadFailure>,
    },
    /// An [`Effect::PrepareSegment`] ended well: the file exists, is written with zeros or old extents all over, and its
    /// header is durable.
    SegmentReady {
        /// Which.
        segment: SegmentNo,
    },
    /// An [`Effect::PrepareSegment`] failed (no space, say); the shard asks again later.
    SegmentFailed {
        /// Which.
        segment: SegmentNo,
        /// Why, and so whether a recycled file is still there.
        why: PrepareFailure,
        /// For the log.
        reason: String,
    },
    /// An [`Effect::Table`] ended well.
    TableDone(TableDone),
    /// An [`Effect::Table`] failed; the shard asks again later.
    TableFailed {
        /// Only for want of descriptors or memory.
        is_shortage: bool,
        /// For the log.
        reason: String,
    },
    /// An [`Effect::Tier`] ended.
    Tier(TierDone),
    /// An [`Effect::Pause`] is over.
    Resumed,
    /// The last [`Effect::Checkpoint`] part was written; after [`CheckpointPart::Commit`] it is durable and in force.
    CheckpointWritten,
    /// Writing the checkpoint failed; the one before stays in force.
    CheckpointFailed {
        /// Only for want of descriptors or memory.
        is_shortage: bool,
        /// For the log.
        reason: String,
    },
    /// The time of the last [`Effect::SetTimer`] has come.
    Timer,
    /// Another group, or this one, said something to a group of this shard.
    Group {
        /// The group of this shard.
        to: GroupId,
        /// What.
        message: GroupMessage,
    },
    /// Another replica said something to that of a group of this shard. It may be late, come twice, or lie.
    Peer {
        /// Who.
        from: ReplicaId,
        /// The group.
        group: GroupId,
        /// What.
        message: PeerMessage,
        /// The frames of all entries in it, in order, or those that it is about.
        frames: Bytes,
    },
    /// The process wants to stop: refuse new appends, finish what was accepted.
    Drain,
}

/// What to do.
#[derive(Debug)]
pub enum Effect {
    /// Answer a front.
    Reply {
        /// Where.
        to: ReplyTo,
        /// What.
        reply: Reply,
    },
    /// Show a change of basins to all fronts, before any later reply.
    Publish(BasinChange),
    /// Show a change of access tokens to all fronts, before any later reply.
    PublishToken(TokenChange),
    /// Show all fronts who leads a group; `None`: nobody that this node knows of.
    PublishLeader {
        /// Which.
        group: GroupId,
        /// Who.
        leader: Option<ReplicaId>,
        /// In which term.
        term: u64,
    },
    /// Write `bytes` (address, length and offset are multiples of 4 KiB) and make them durable; then
    /// [`Event::ExtentDurable`]. Writes may be under way together and end in any order. A failure is fatal to the process.
    WriteExtent {
        /// Names the write.
        lsn: Lsn,
        /// The file.
        segment: SegmentNo,
        /// Where in the file, in bytes.
        offset: u64,
        /// What.
        bytes: Bytes,
    },
    /// Read from the log; then [`Event::LogRead`]. Offset and length are multiples of 4 KiB.
    ReadLog {
        /// Names the read.
        id: LogReadId,
        /// The file.
        segment: SegmentNo,
        /// Where in the file, in bytes.
        offset: u64,
        /// How much, in bytes.
        len: u32,
    },
    /// Read blocks of a table; then [`Event::LogRead`]. Offset and length are multiples of 4 KiB.
    ReadTable {
        /// Names the read, among those of the log.
        id: LogReadId,
        /// The table.
        table: TableId,
        /// Where in the file, in bytes.
        offset: u64,
        /// How much, in bytes.
        len: u32,
    },
    /// Do something with tables; then [`Event::TableDone`]. One is under way at a time.
    Table(TableJob),
    /// Do something with the tier; then [`Event::Tier`], or nothing.
    Tier(TierJob),
    /// Come back with [`Event::Resumed`] when others have had their turn. One is under way at a time.
    Pause,
    /// Make the segment ready to be written: the file of `recycled` under its new name, or a new file written with zeros.
    /// Its header (`header`, 4 KiB) and the directory are durable before [`Event::SegmentReady`].
    PrepareSegment {
        /// The new segment.
        segment: SegmentNo,
        /// A segment that nobody needs any more.
        recycled: Option<SegmentNo>,
        /// The first 4 KiB of the file.
        header: Bytes,
    },
    /// Write the next part of a checkpoint; then [`Event::CheckpointWritten`].
    Checkpoint(CheckpointPart),
    /// Call back with [`Event::Timer`] at this time at the latest; replaces the timer set before.
    SetTimer {
        /// On the clock of [`Now::mono_us`].
        at_us: u64,
    },
    /// Tell another replica of a group. It may get lost; nobody waits.
    SendPeer {
        /// Which.
        to: ReplicaId,
        /// The group.
        group: GroupId,
        /// What.
        message: PeerMessage,
        /// The frames of all entries in it, in order, or those that it is about.
        frames: Vec<Bytes>,
    },
    /// Tell a group, wherever it lives.
    SendGroup {
        /// Which; may be one of this shard.
        to: GroupId,
        /// What.
        message: GroupMessage,
    },
}

/// What a step asks for, in order. The driver empties it.
#[derive(Debug, Default)]
pub struct Effects(Vec<Effect>);

impl Effects {
    /// Asks for one thing more.
    pub fn push(&mut self, effect: Effect) {
        self.0.push(effect);
    }

    /// Answers a front.
    pub fn reply(&mut self, to: ReplyTo, reply: Reply) {
        self.push(Effect::Reply { to, reply });
    }

    /// Takes out the answers that are held back.
    pub(crate) fn hold(&mut self, mut holds: impl FnMut(ReplyTo, &Reply) -> bool) -> Vec<(ReplyTo, Reply)> {
        let held = self
            .0
            .extract_if(.., |effect| if let Effect::Reply { to, reply } = effect { holds(*to, reply) } else { false });
        let reply = |effect| if let Effect::Reply { to, reply } = effect { Some((to, reply)) } else { None };
        held.filter_map(reply).collect()
    }

    /// Takes all that was asked for, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Effect> + '_ {
        self.0.drain(..)
    }

    /// Whether nothing was asked for.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A piece of a checkpoint file. One is in flight at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckpointPart {
    /// A new file, beside the one in force.
    Begin,
    /// More bytes of it.
    Bytes(Bytes),
    /// Make it durable, then put it in the place of the one in force.
    Commit,
}

/// What the leader of one group tells that of another. It may come twice or never: who waits for an answer says it again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupMessage {
    /// From the metadata group: delete all streams of the basin, and never again create one.
    DropBasin(BasinId),
    /// To the metadata group: all streams of the basin in this group are gone, durably.
    BasinDropped(BasinId, GroupId),
}

/// Something that a group is told by another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mail {
    /// By another replica of it.
    Replica(GroupId, PeerMessage, Vec<Bytes>),
    /// By another group.
    Group(GroupId, GroupMessage),
    /// By other replicas of several groups, without frames: what a node leads beats together, and is answered so.
    Replicas(Vec<(GroupId, PeerMessage)>),
}

impl Mail {
    /// Messages without frames that go to the same node.
    pub(crate) fn together(mut messages: Vec<(GroupId, PeerMessage)>) -> Self {
        match messages.pop() {
            Some((group, message)) if messages.is_empty() => Self::Replica(group, message, Vec::new()),
            last => {
                messages.extend(last);
                Self::Replicas(messages)
            }
        }
    }

    /// Removes the health reports, for a peer whose protocol version predates them. Returns `None` if nothing is left.
    #[must_use]
    pub fn without_health_reports(self) -> Option<Self> {
        match self {
            Self::Replica(_, PeerMessage::Health(_), _) => None,
            Self::Replica(..) | Self::Group(..) => Some(self),
            Self::Replicas(mut messages) => {
                messages.retain(|(_, message)| !matches!(message, PeerMessage::Health(_)));
                (!messages.is_empty()).then(|| Self::together(messages))
            }
        }
    }

    /// What of it is for which shard; `None` when it is for a group that no shard has.
    #[must_use]
    pub fn by_shard(self, shard_of: impl Fn(GroupId) -> Option<ShardId>) -> Option<Vec<(ShardId, Self)>> {
        let messages = match self {
            Self::Replica(group, ..) | Self::Group(group, _) => return Some(vec![(shard_of(group)?, self)]),
            Self::Replicas(messages) => messages,
        };
        let mut by_shard = BTreeMap::<ShardId, Vec<_>>::new();
        for (group, message) in messages {
            by_shard.entry(shard_of(group)?).or_default().push((group, message));
        }
        Some(by_shard.into_iter().map(|(shard, messages)| (shard, Self::together(messages))).collect())
    }

    /// Bytes of the frames in it.
    #[must_use]
    pub fn frames_bytes(&self) -> usize {
        match self {
            Self::Replica(_, _, frames) => frames.iter().map(Bytes::len).sum(),
            Self::Group(..) | Self::Replicas(_) => 0,
        }
    }
}

/// Names one read of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogReadId(pub u64);

/// Why a read of the log has no bytes. The text names the file and what failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadFailure {
    /// The device did not give them.
    Device(String),
    /// The system is short of descriptors or memory: the same read may succeed soon.
    NotNow(String),
}
