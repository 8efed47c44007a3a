//! The operations that log entries apply to a group's state, and their encoding. Normal operation and recovery use the
//! same types.

use std::sync::Arc;

use coordinators::producers::ProducerEvent;
use model::config::{BasinConfig, Cipher, ResolvedStreamConfig, RetentionPolicy, StreamConfig};
use model::consumer::ConsumerKey;
use model::key_check::KeyRule;
use model::writer::WriterTag;
use model::{BasinId, BasinName, Command, Epoch, Holder, NodeId, Position, StreamId, StreamName, TokenId};
use replication::membership::Configuration;
use tiering::{Chunk, ChunkId};

use crate::event::{BasinInfo, TokenChange};
use crate::format::chunk::{get_chunk, get_chunk_ids, put_chunk, put_chunk_ids};
use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::keyed_rows::{RowChange, get_row_changes, put_row_changes};
use crate::format::lineage::LineageOp;
use crate::idempotency::op::KeyOp;
use crate::stream::base::{BaseLink, NewBase};
use crate::stream::config_codec::{get_resolved_config, get_stream_config, put_resolved_config, put_stream_config};
use crate::stream::key_rule::{get_key_rule, put_key_rule};
use crate::stream::lease::{Lease, LeaseGrant, get_lease_grant, put_lease_grant};
use crate::stream::lost::{LostRange, get_lost, put_lost};
use crate::stream::positions::ConsumerOp;
use crate::stream::repeat::Repeat;
use crate::stream::token_codec::{get_token, get_token_ids, put_token, put_token_ids};

/// An appended batch of one stream, as described by its frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchOp {
    /// The stream.
    pub stream: StreamId,
    /// The position of the first record.
    pub first: Position,
    /// The sequence number after the last record, with the last record's timestamp.
    pub end: Position,
    /// Metered size of the records in bytes.
    pub metered_bytes: u32,
    /// Arrival time, in seconds since the Unix epoch.
    pub arrived_s: u32,
    /// Offset of the frame in its extent, in bytes.
    pub offset: u32,
    /// Size of the frame in bytes, including its header.
    pub frame_bytes: u32,
    /// The command records in the batch, with their sequence numbers.
    pub commands: Vec<(u64, Command)>,
    /// The change to the producer state, for a marker or a Kafka batch whose producer is idempotent.
    pub producer: Option<ProducerEvent>,
    /// The tag of the writer, if the append was idempotent.
    pub writer: Option<WriterTag>,
    /// True if the frame is a gap in a log entry. The gaps of a snapshot can also stand for trimmed records.
    pub is_gap: bool,
}

/// A change to a group's state other than an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControlOp {
    /// Creates a stream.
    CreateStream {
        /// The ID of the new stream.
        id: StreamId,
        /// The stream's basin.
        basin: BasinId,
        /// The stream's name.
        name: StreamName,
        /// The stream's configuration.
        config: Arc<ResolvedStreamConfig>,
        /// The stream's cipher.
        cipher: Option<Cipher>,
        /// Creation time in milliseconds since the Unix epoch.
        created_ms: u64,
        /// Idempotency key of the request.
        request_key: Option<u64>,
        /// The holder that created the stream.
        holder: Holder,
    },
    /// Replaces a stream's configuration.
    ConfigureStream {
        /// The stream.
        id: StreamId,
        /// The new configuration.
        config: Arc<ResolvedStreamConfig>,
    },
    /// Marks a stream as deleted. Its name stays taken, and other operations on it fail.
    DeleteStream {
        /// The stream.
        id: StreamId,
        /// Deletion time in milliseconds since the Unix epoch.
        at_ms: u64,
    },
    /// Removes a deleted stream and frees its name.
    PurgeStream {
        /// The stream.
        id: StreamId,
    },
    /// Trims the expired records of a stream.
    TrimStream {
        /// The stream.
        id: StreamId,
        /// The first sequence number to keep.
        up_to: u64,
    },
    /// Gives up records that have no intact copy.
    MarkLost {
        /// The stream. The records may be in its base.
        id: StreamId,
        /// The records, in order.
        ranges: Vec<LostRange>,
    },
    /// Makes reads prefer the tier for the first records of a stream, because a recovery has replaced them there.
    PreferTier {
        /// The stream that stores the records: a compacted stream, or a part of its base.
        id: StreamId,
        /// The sequence number after the last replaced record.
        up_to: u64,
    },
    /// Creates a part of a base, to which a compaction pass appends the surviving records.
    CreateBase(NewBase),
    /// Links a stream to new parts of its base, and drops the records that they replace.
    SwitchBase {
        /// The compacted stream.
        id: StreamId,
        /// The new link.
        link: Box<BaseLink>,
    },
    /// Removes all streams of a basin, and prevents the creation of new ones.
    DropBasin {
        /// The basin.
        basin: BasinId,
    },
    /// Grants or renews a lease. Its token is the stream's current fencing token.
    PutLease {
        /// The stream.
        id: StreamId,
        /// The holder and duration.
        held: LeaseGrant,
        /// The generation of the grant.
        generation: u64,
    },
    /// Replaces the state of a lease, to record its expiry or to restore it. It leaves the fencing token unchanged.
    SetLease {
        /// The stream.
        id: StreamId,
        /// The new state.
        lease: Lease,
    },
    /// Restricts the keys with which an encrypted stream accepts records.
    SetKeyRule {
        /// The stream.
        id: StreamId,
        /// The new rule.
        rule: KeyRule,
    },
    /// Raises a stream's epoch for the following batch, restores it, or clears it.
    SetEpoch {
        /// The stream.
        id: StreamId,
        /// The new epoch.
        epoch: Option<Epoch>,
    },
    /// Uses up the batch number of a writer whose batch has repeated an idempotency key.
    Repeat(Repeat),
    /// Changes the group's idempotency keys.
    ChangeKeys(KeyOp),
    /// Class shard: moves a stream, or a part of its base, to the lost-and-found basin.
    SetAside {
        /// The stream.
        id: StreamId,
        /// Its name in that basin. A part keeps its name.
        name: Option<StreamName>,
    },
    /// Metadata group: creates a basin, or changes its configuration or state.
    PutBasin {
        /// The new state of the basin.
        info: Arc<BasinInfo>,
        /// Idempotency key of the request that created the basin.
        request_key: Option<u64>,
    },
    /// Metadata group: removes a deleted basin and frees its name.
    PurgeBasin {
        /// The basin's name.
        name: BasinName,
    },
    /// Metadata group: issues or revokes an access token.
    ChangeToken(TokenChange),
    /// Changes the group's list of chunks in the tier. Without any chunks, it only shows that the leader is still
    /// active.
    ChangeChunks {
        /// A chunk to add. It takes the position of the removed chunks, if there are any.
        put: Option<Chunk>,
        /// The records of all entries up to this index are now in the tier or trimmed.
        up_to: u64,
        /// The chunks to remove, at most [`MERGE_CHUNKS_MAX`].
        removed: Vec<ChunkId>,
    },
    /// Changes the relation of the group's log to the tier.
    ChangeLineage(LineageOp),
    /// Puts and removes keyed rows.
    ChangeRows(Vec<RowChange>),
    /// Removes all keyed rows of a basin.
    DropRows {
        /// The basin.
        basin: BasinId,
    },
    /// Installs or removes a consumer, or changes its positions.
    ChangeConsumer(ConsumerKey, ConsumerOp),
    /// Marks the preceding batch as forwarded by another node.
    Origin {
        /// The forwarding node.
        node: NodeId,
        /// See [`Origin`](crate::event::Origin).
        number: u64,
    },
    /// Replaces the members of the group. The descriptor of its entry is marked as a configuration.
    Reconfigure(Configuration),
}

impl ControlOp {
    /// Returns the stream that the operation modifies, if any.
    #[must_use]
    pub const fn stream(&self) -> Option<StreamId> {
        match self {
            Self::CreateStream { id, .. }
            | Self::ConfigureStream { id, .. }
            | Self::DeleteStream { id, .. }
            | Self::PurgeStream { id }
            | Self::TrimStream { id, .. }
            | Self::MarkLost { id, .. }
            | Self::PreferTier { id, .. }
            | Self::CreateBase(NewBase { id, .. })
            | Self::SwitchBase { id, .. }
            | Self::SetLease { id, .. }
            | Self::SetKeyRule { id, .. }
            | Self::SetEpoch { id, .. }
            | Self::Repeat(Repeat { stream: id, .. })
            | Self::SetAside { id, .. }
            | Self::PutLease { id, .. } => Some(*id),
            Self::DropBasin { .. }
            | Self::PutBasin { .. }
            | Self::PurgeBasin { .. }
            | Self::ChangeToken(_)
            | Self::ChangeChunks { .. }
            | Self::ChangeLineage(_)
            | Self::ChangeRows(_)
            | Self::DropRows { .. }
            | Self::ChangeConsumer(..)
            | Self::ChangeKeys(_)
            | Self::Origin { .. }
            | Self::Reconfigure(_) => None,
        }
    }

    /// Returns true if the operation may delete records, a stream, a basin or a keyed row, such as that of a topic.
    #[must_use]
    pub fn deletes_data(&self) -> bool {
        match self {
            Self::DeleteStream { .. }
            | Self::PurgeStream { .. }
            | Self::TrimStream { .. }
            | Self::SwitchBase { .. }
            | Self::DropBasin { .. }
            | Self::DropRows { .. }
            | Self::PurgeBasin { .. } => true,
            Self::ChangeRows(changes) => changes.iter().any(|(_, value)| value.is_none()),
            Self::CreateStream { .. }
            | Self::ConfigureStream { .. }
            | Self::MarkLost { .. }
            | Self::PreferTier { .. }
            | Self::CreateBase(_)
            | Self::PutLease { .. }
            | Self::SetLease { .. }
            | Self::SetKeyRule { .. }
            | Self::SetEpoch { .. }
            | Self::Repeat(_)
            | Self::SetAside { .. }
            | Self::PutBasin { .. }
            | Self::ChangeToken(_)
            | Self::ChangeChunks { .. }
            | Self::ChangeLineage(_)
            | Self::ChangeConsumer(..)
            | Self::ChangeKeys(_)
            | Self::Origin { .. }
            | Self::Reconfigure(_) => false,
        }
    }

    /// Encodes the operation as the payload of a control frame.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(USUAL_OP_BYTES);
        match self {
            Self::CreateStream { id, basin, name, config, cipher, created_ms, request_key, holder } => {
                w.u8(1).u64(id.0).u64(basin.0).bytes(name.as_str().as_bytes());
                put_resolved_config(&mut w, config);
                put_holder(&mut w, *holder);
                put_cipher(&mut w, *cipher);
                w.u64(*created_ms).option_u64(*request_key);
            }
            Self::ConfigureStream { id, config } => {
                w.u8(2).u64(id.0);
                put_resolved_config(&mut w, config);
            }
            Self::DeleteStream { id, at_ms } => {
                w.u8(3).u64(id.0).u64(*at_ms);
            }
            Self::PurgeStream { id } => {
                w.u8(4).u64(id.0);
            }
            Self::TrimStream { id, up_to } => {
                w.u8(5).u64(id.0).u64(*up_to);
            }
            Self::DropBasin { basin } => {
                w.u8(6).u64(basin.0);
            }
            Self::PutBasin { info, request_key } => {
                w.u8(7);
                put_basin(&mut w, info);
                w.option_u64(*request_key);
            }
            Self::PurgeBasin { name } => {
                w.u8(8).bytes(name.as_str().as_bytes());
            }
            Self::PutLease { id, held, generation } => {
                w.u8(9).u64(id.0);
                put_lease_grant(&mut w, held);
                w.u64(*generation);
            }
            Self::ChangeToken(TokenChange::Put(token)) => {
                w.u8(10);
                put_token(&mut w, token);
            }
            Self::ChangeToken(TokenChange::Removed(id)) => {
                w.u8(11).bytes(id.as_str().as_bytes());
            }
            Self::ChangeToken(TokenChange::RemovedAll(ids)) => put_token_ids(w.u8(90), ids),
            Self::ChangeChunks { put, up_to, removed } => {
                w.u8(12).u64(*up_to).u8(u8::from(put.is_some()));
                put.iter().for_each(|chunk| put_chunk(&mut w, chunk));
                put_chunk_ids(&mut w, removed);
            }
            Self::ChangeLineage(change) => change.encode(w.u8(60)),
            Self::SetLease { id, lease } => lease.encode(w.u8(80).u64(id.0)),
            Self::SetKeyRule { id, rule } => put_key_rule(w.u8(81).u64(id.0), *rule),
            Self::SetEpoch { id, epoch } => {
                w.u8(100).u64(id.0).u64(epoch.map_or(0, Epoch::get));
            }
            Self::Repeat(repeat) => repeat.encode(w.u8(101)),
            Self::ChangeKeys(change) => change.encode(w.u8(102)),
            Self::SetAside { id, name } => {
                w.u8(85).u64(id.0).bytes(name.as_ref().map_or("", StreamName::as_str).as_bytes());
            }
            Self::MarkLost { id, ranges } => put_lost(w.u8(70).u64(id.0), ranges),
            Self::PreferTier { id, up_to } => {
                w.u8(82).u64(id.0).u64(*up_to);
            }
            Self::CreateBase(new) => new.encode(w.u8(30)),
            Self::SwitchBase { id, link } => link.encode(w.u8(if link.is_divided() { 32 } else { 31 }).u64(id.0)),
            Self::ChangeRows(changes) => put_row_changes(w.u8(20), changes),
            Self::DropRows { basin } => {
                w.u8(21).u64(basin.0);
            }
            Self::ChangeConsumer(consumer, change) => change.encode(*consumer, w.u8(50)),
            Self::Origin { node, number } => {
                w.u8(14).u64(node.0).u64(*number);
            }
            Self::Reconfigure(configuration) => {
                w.u8(40).bytes(&configuration.encode());
            }
        }
        w.finish()
    }

    /// Decodes the payload of a control frame.
    ///
    /// # Errors
    ///
    /// If the bytes were not produced by [`ControlOp::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut r = Reader::new(bytes);
        let op = match r.u8()? {
            1 => Self::CreateStream {
                id: StreamId(r.u64()?),
                basin: BasinId(r.u64()?),
                name: StreamName::try_from(r.str()?).map_err(|_| Malformed)?,
                config: Arc::new(get_resolved_config(&mut r)?),
                holder: get_holder(&mut r)?,
                cipher: get_cipher(&mut r)?,
                created_ms: r.u64()?,
                request_key: r.option_u64()?,
            },
            2 => Self::ConfigureStream { id: StreamId(r.u64()?), config: Arc::new(get_resolved_config(&mut r)?) },
            3 => Self::DeleteStream { id: StreamId(r.u64()?), at_ms: r.u64()? },
            4 => Self::PurgeStream { id: StreamId(r.u64()?) },
            5 => Self::TrimStream { id: StreamId(r.u64()?), up_to: r.u64()? },
            6 => Self::DropBasin { basin: BasinId(r.u64()?) },
            7 => Self::PutBasin { info: Arc::new(get_basin(&mut r)?), request_key: r.option_u64()? },
            8 => Self::PurgeBasin { name: BasinName::try_from(r.str()?).map_err(|_| Malformed)? },
            9 => Self::PutLease { id: StreamId(r.u64()?), held: get_lease_grant(&mut r)?, generation: r.u64()? },
            10 => Self::ChangeToken(TokenChange::Put(Arc::new(get_token(&mut r)?))),
            11 => Self::ChangeToken(TokenChange::Removed(TokenId::try_from(r.str()?).map_err(|_| Malformed)?)),
            90 => Self::ChangeToken(TokenChange::RemovedAll(get_token_ids(&mut r)?)),
            12 => {
                let up_to = r.u64()?;
                let put = if r.u8()? == 0 { None } else { Some(get_chunk(&mut r)?) };
                Self::ChangeChunks { put, up_to, removed: get_chunk_ids(&mut r)? }
            }
            14 => Self::Origin { node: NodeId(r.u64()?), number: r.u64()? },
            30 => Self::CreateBase(NewBase::decode(&mut r)?),
            kind @ (31 | 32) => {
                Self::SwitchBase { id: StreamId(r.u64()?), link: Box::new(BaseLink::decode(&mut r, kind == 32)?) }
            }
            20 => Self::ChangeRows(get_row_changes(&mut r)?),
            21 => Self::DropRows { basin: BasinId(r.u64()?) },
            50 => ConsumerOp::decode(&mut r).map(|(consumer, change)| Self::ChangeConsumer(consumer, change))?,
            40 => Self::Reconfigure(Configuration::decode(r.bytes()?).map_err(|_| Malformed)?),
            60 => Self::ChangeLineage(LineageOp::decode(&mut r)?),
            80 => Self::SetLease { id: StreamId(r.u64()?), lease: Lease::decode(&mut r)? },
            81 => Self::SetKeyRule { id: StreamId(r.u64()?), rule: get_key_rule(&mut r)? },
            82 => Self::PreferTier { id: StreamId(r.u64()?), up_to: r.u64()? },
            85 => {
                let id = StreamId(r.u64()?);
                let name = Some(r.str()?).filter(|name| !name.is_empty()).map(StreamName::try_from);
                Self::SetAside { id, name: name.transpose().map_err(|_| Malformed)? }
            }
            100 => {
                Self::SetEpoch { id: StreamId(r.u64()?), epoch: Epoch::from_field(r.u64()?).map_err(|_| Malformed)? }
            }
            101 => Self::Repeat(Repeat::decode(&mut r)?),
            102 => Self::ChangeKeys(KeyOp::decode(&mut r)?),
            70 => Self::MarkLost { id: StreamId(r.u64()?), ranges: get_lost(&mut r)? },
            _ => return Err(Malformed),
        };
        if r.is_empty() { Ok(op) } else { Err(Malformed) }
    }
}

/// Maximum number of chunks in one merge.
pub const MERGE_CHUNKS_MAX: usize = 8;

/// Enough for the operations that accompany a batch.
const USUAL_OP_BYTES: usize = 64;

/// Writes a cipher as one byte.
pub(crate) fn put_cipher(w: &mut Writer, cipher: Option<Cipher>) {
    w.u8(match cipher {
        None => 0,
        Some(Cipher::Aegis256) => 1,
        Some(Cipher::Aes256Gcm) => 2,
    });
}

/// Decodes the output of [`put_cipher`].
pub(crate) fn get_cipher(r: &mut Reader<'_>) -> Result<Option<Cipher>, Malformed> {
    match r.u8()? {
        0 => Ok(None),
        1 => Ok(Some(Cipher::Aegis256)),
        2 => Ok(Some(Cipher::Aes256Gcm)),
        _ => Err(Malformed),
    }
}

/// Writes the ID that may precede a cipher. Only a restore from a backup of version 0.5.0 creates one.
pub(crate) fn put_original_id(w: &mut Writer, id: Option<StreamId>) {
    if let Some(id) = id {
        w.u8(HAS_ORIGINAL_ID).u64(id.0);
    }
}

/// Reads what [`put_original_id`] wrote.
pub(crate) fn get_original_id(r: &mut Reader<'_>) -> Result<Option<StreamId>, Malformed> {
    if r.rest().first() != Some(&HAS_ORIGINAL_ID) {
        return Ok(None);
    }
    r.u8()?;
    Ok(Some(StreamId(r.u64()?)))
}

/// The marker byte that precedes an original ID. No cipher has this value.
const HAS_ORIGINAL_ID: u8 = 0xa0;

/// Writes the holder that may precede a cipher. An anonymous one is implicit, as in version 0.5.0.
pub(crate) fn put_holder(w: &mut Writer, holder: Holder) {
    if holder != Holder::ANONYMOUS {
        w.u8(HAS_HOLDER).u32(holder.0);
    }
}

/// Reads what [`put_holder`] wrote.
pub(crate) fn get_holder(r: &mut Reader<'_>) -> Result<Holder, Malformed> {
    if r.rest().first() != Some(&HAS_HOLDER) {
        return Ok(Holder::ANONYMOUS);
    }
    r.u8()?;
    r.u32().map(Holder)
}

/// The marker byte that precedes a holder. No cipher has this value.
const HAS_HOLDER: u8 = 0xb8;

/// Writes a basin.
pub(crate) fn put_basin(w: &mut Writer, info: &BasinInfo) {
    w.u64(info.id.0).bytes(info.name.as_str().as_bytes()).u64(info.created_at_ms).option_u64(info.deleted_at_ms);
    w.u8(u8::from(info.config.create_stream_on_append)).u8(u8::from(info.config.create_stream_on_read));
    put_default_retention(w, info.default_retention);
    if info.config.allow_multiple_keys == Some(true) {
        w.u8(ALLOWS_MULTIPLE_KEYS);
    }
    put_holder(w, info.holder);
    put_cipher(w, info.config.stream_cipher);
    w.u8(u8::from(info.config.default_stream_config.is_some()));
    put_stream_config(w, info.config.default_stream_config.as_ref().unwrap_or(&StreamConfig::default()));
}

/// Encodes basins as the payload of a checkpoint piece, without idempotency keys. `index` is the entry up to which they
/// are current, and `last_id` is the last allocated ID.
pub(crate) fn basins_payload<'a>(index: u64, last_id: u64, basins: impl Iterator<Item = &'a BasinInfo>) -> Writer {
    let mut rows = Writer::new();
    let mut count = 0;
    let mut last_id = last_id;
    for info in basins {
        put_basin(&mut rows, info);
        rows.option_u64(None);
        count += 1;
        last_id = last_id.max(info.id.0);
    }
    let mut w = Writer::new();
    w.u64(index).u64(last_id).u32(count).raw(&rows.finish());
    w
}

/// Decodes the output of [`put_basin`].
pub(crate) fn get_basin(r: &mut Reader<'_>) -> Result<BasinInfo, Malformed> {
    let id = BasinId(r.u64()?);
    let name = BasinName::try_from(r.str()?).map_err(|_| Malformed)?;
    let created_at_ms = r.u64()?;
    let deleted_at_ms = r.option_u64()?;
    let create_stream_on_append = r.u8()? != 0;
    let create_stream_on_read = r.u8()? != 0;
    let default_retention = get_default_retention(r)?;
    let mut allow_multiple_keys = None;
    if r.rest().first() == Some(&ALLOWS_MULTIPLE_KEYS) {
        r.u8()?;
        allow_multiple_keys = Some(true);
    }
    let holder = get_holder(r)?;
    let stream_cipher = get_cipher(r)?;
    let has_default = r.u8()? != 0;
    let default = get_stream_config(r)?;
    let default_stream_config = has_default.then_some(default);
    let config = BasinConfig {
        default_stream_config,
        stream_cipher,
        allow_multiple_keys,
        create_stream_on_append,
        create_stream_on_read,
    };
    Ok(BasinInfo { id, name, config, default_retention, created_at_ms, deleted_at_ms, holder })
}

/// Writes the default retention that may precede a basin's cipher. Seven days are implicit, as in version 0.5.0.
fn put_default_retention(w: &mut Writer, retention: RetentionPolicy) {
    let age_secs = match retention {
        RetentionPolicy::DEFAULT => return,
        RetentionPolicy::AgeSecs(secs) => Some(secs),
        RetentionPolicy::Infinite => None,
    };
    w.u8(HAS_DEFAULT_RETENTION).option_u64(age_secs);
}

/// Reads what [`put_default_retention`] wrote.
fn get_default_retention(r: &mut Reader<'_>) -> Result<RetentionPolicy, Malformed> {
    if r.rest().first() != Some(&HAS_DEFAULT_RETENTION) {
        return Ok(RetentionPolicy::DEFAULT);
    }
    r.u8()?;
    Ok(r.option_u64()?.map_or(RetentionPolicy::Infinite, RetentionPolicy::AgeSecs))
}

/// The marker byte that precedes a basin's default retention. No cipher has this value.
const HAS_DEFAULT_RETENTION: u8 = 0xa1;
/// The marker byte of a basin that allows several keys. It needs feature level 5. No cipher has this value.
const ALLOWS_MULTIPLE_KEYS: u8 = 0xe0;

#[cfg(test)]
#[path = "op_tests.rs"]
mod tests;
