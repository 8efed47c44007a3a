//! Read-only inspection of a log: its segments, extents, frames and checksums, and the result that recovery would
//! produce.

use model::consumer::{ConsumerKey, InstallState};
use model::{GroupId, ShardId};
use registry::store::RowKind;
use replication::membership::MemberState;

use crate::format::FORMAT;
use crate::format::codec::Writer;
use crate::format::extent::{ExtentHeader, verify_frames};
use crate::format::segment::SegmentHeader;
use crate::log::recovery::segment_damage::SegmentCondition;
use crate::log::recovery::{CheckpointCopy, LogImage};
use crate::log::{BLOCK_BYTES, Geometry, Lsn, SegmentNo};
use crate::shard::Shard;
use crate::shard::config::{RecoveryError, ShardConfig, segment_header};
use crate::shard::groups::group::{AppliedState, Group};
use crate::shard::recovery::recover::RecoverySummary;
use crate::stream::state::Lifecycle;

/// An extent as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtentReport {
    /// The extent's header, which is intact.
    pub header: ExtentHeader,
    /// The byte offset of the extent in its segment file.
    pub offset: u64,
    /// True if every frame in the extent is intact.
    pub is_intact: bool,
}

/// A segment as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentReport {
    /// The segment's number.
    pub segment: SegmentNo,
    /// The segment's format version, or `None` if its header is corrupt or belongs to another log.
    pub format: Option<u32>,
    /// The extents written since the file was last recycled, in order.
    pub extents: Vec<ExtentReport>,
}

/// A stream as recovery would find it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamReport {
    /// The ID of the stream's basin.
    pub basin_id: u64,
    /// The stream's name.
    pub name: String,
    /// The first readable sequence number.
    pub trim_point: u64,
    /// The sequence number after the last record.
    pub tail: u64,
    /// True if the stream is being deleted.
    pub is_deleting: bool,
}

/// A basin as recovery would find it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BasinReport {
    /// The basin's ID.
    pub id: u64,
    /// The basin's name.
    pub name: String,
}

/// A replica as recovery would find it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    /// The group.
    pub group: GroupId,
    /// The replica's identity and configuration.
    pub state: MemberState,
    /// True if it needs a snapshot, or the entries that were committed during one.
    pub is_partial: bool,
    /// The index of its last entry.
    pub last_index: u64,
    /// The term of that entry.
    pub last_term: u64,
}

/// The contents of a shard's log.
#[derive(Debug, Clone)]
pub struct ShardReport {
    /// The shard that the log belongs to.
    pub shard: ShardId,
    /// The size of the checkpoint, if there is one.
    pub checkpoint_bytes: Option<usize>,
    /// The segments, in order.
    pub segments: Vec<SegmentReport>,
    /// The result that recovery would produce.
    pub recovery: Result<RecoverySummary, RecoveryError>,
    /// The replicas, ordered by group.
    pub replicas: Vec<MemberReport>,
    /// The basins. Empty unless the shard hosts the metadata group.
    pub basins: Vec<BasinReport>,
    /// The streams, ordered by group and then by stream table slot.
    pub streams: Vec<StreamReport>,
    /// The number of keyed rows of each kind that has any.
    pub keyed_rows: Vec<(RowKind, usize)>,
}

/// The state of a group's replica on this shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The group.
    pub group: GroupId,
    /// The replica's current term.
    pub term: u64,
    /// True if the replica is the Raft leader.
    pub is_leader: bool,
    /// True if the replica serves requests: it leads and has applied everything that earlier leaders committed.
    pub is_serving: bool,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The index of the last entry, applied or not.
    pub last_index: u64,
    /// True if the state is exactly that at the applied index. Rows from a snapshot may be newer.
    pub is_exact: bool,
}

impl Shard {
    /// Returns the state of each replica on this shard.
    pub fn replica_reports(&self) -> impl Iterator<Item = ReplicaReport> + '_ {
        self.groups.iter().map(|group| ReplicaReport {
            group: group.id,
            term: group.replica.term(),
            is_leader: group.replica.is_leader(),
            is_serving: group.leader_state.is_some(),
            applied_index: group.applied_index,
            last_index: group.replica.last_index(),
            is_exact: group.is_exact(),
        })
    }

    /// Returns the trim point of each stream of a group, including the parts of bases.
    pub fn trim_points(&self, group: GroupId) -> impl Iterator<Item = (model::StreamId, u64)> + '_ {
        let streams = self.groups.slot(group).map(|slot| &self.groups[slot].applied.streams);
        streams.into_iter().flat_map(|it| it.streams_from_slot(0)).map(|(_, stream)| (stream.id, stream.trim_point))
    }

    /// Returns the feature level that this shard's replica of the metadata group stores, or 0.
    pub(crate) fn feature_level(&self) -> u32 {
        self.groups.slot(GroupId::METADATA).map_or(0, |slot| self.groups[slot].stored_level())
    }

    /// Returns a checksum of a group's replicated state at its applied index. It excludes replica-local state, such as
    /// record locations and timer deadlines.
    #[must_use]
    pub fn digest(&self, group: GroupId) -> u32 {
        let Some(slot) = self.groups.slot(group) else { return 0 };
        let AppliedState { streams, metadata, tokens, tiered, keyed_rows, lineage, keys } = &self.groups[slot].applied;
        let mut sum = 0;
        let mut add = |part: String| sum = crc32c::crc32c_append(sum, part.as_bytes());
        for (_, s) in streams.streams_from_slot(0).filter(|(_, stream)| !streams.is_purging(stream.basin)) {
            add(format!("{:?}", (s.id, s.basin, &s.name, &s.config, s.created_ms, s.request_key, s.deleted_ms)));
            add(format!("{:?}", (s.tail, s.trim_point, &s.token, s.written_s, &s.lease, s.cipher, s.lifecycle)));
            add(format!("{:?} {:?}", s.key_rule(), s.epoch()));
            if !s.skipped.is_empty() {
                // Replicas may differ in the times that they know.
                let mut ranges = Writer::new();
                s.skipped.encode(&mut ranges);
                add(format!("{:?}", ranges.finish()));
            }
            // Replicas may differ in the positions of a consumer that is being removed, until they all drop them.
            let state_of = |id| keyed_rows.consumers().state_of(ConsumerKey { basin: s.basin, id });
            for position in s.positions.iter().flat_map(|positions| positions.iter()) {
                if state_of(position.consumer) != Some(InstallState::Removing) {
                    add(format!("{:?}", (position.consumer, position.seq_num, position.generation)));
                }
            }
            s.base.iter().for_each(|link| add(format!("{link:?}")));
            s.producers.iter().for_each(|it| add(format!("{:?}", (it.open_transactions(), it.aborted_end_offset()))));
        }
        metadata.iter().for_each(|basin| add(format!("{basin:?}")));
        add(format!("{:?}", keys.numbers()));
        keys.iter().for_each(|key| add(format!("{key:?}")));
        tokens.iter().for_each(|token| add(format!("{token:?}")));
        add(format!("{tiered:?} {lineage:?} {:?}", self.groups[slot].replica.configuration()));
        let row_parts = keyed_rows.after(None).flat_map(|(key, value)| [key, value]);
        row_parts.fold(sum, |sum, part| crc32c::crc32c_append(sum, part))
    }
}

/// Inspects the log of one shard.
#[must_use]
pub fn inspect(config: &ShardConfig, image: &dyn LogImage) -> ShardReport {
    let mut segments: Vec<SegmentNo> = image.segments();
    segments.sort_unstable();
    let segments = segments.into_iter().map(|segment| inspect_segment(config, image, segment)).collect();
    let mut report = ShardReport {
        shard: config.shard,
        checkpoint_bytes: CheckpointCopy::ALL.into_iter().find_map(|copy| image.checkpoint(copy)).map(<[u8]>::len),
        segments,
        recovery: Ok(RecoverySummary::default()),
        replicas: Vec::new(),
        basins: Vec::new(),
        streams: Vec::new(),
        keyed_rows: Vec::new(),
    };
    match Shard::recover(config.clone(), image) {
        Err(error) => report.recovery = Err(error),
        Ok((shard, recovered)) => {
            report.recovery = Ok(recovered);
            let member_report = |group: &Group| MemberReport {
                group: group.id,
                state: group.replica.member_state().clone(),
                is_partial: !group.is_complete(),
                last_index: group.last().0,
                last_term: group.last().1,
            };
            report.replicas = shard.groups.slots().map(|slot| member_report(&shard.groups[slot])).collect();
            let basins = shard.groups.iter().flat_map(|group| group.applied.metadata.iter());
            report.basins = basins.map(|b| BasinReport { id: b.info.id.0, name: b.info.name.to_string() }).collect();
            let rows = || shard.groups.iter().flat_map(|group| group.applied.keyed_rows.after(None));
            let count = |kind: RowKind| (kind, rows().filter(|(key, _)| key.first() == Some(&(kind as u8))).count());
            report.keyed_rows = RowKind::ALL.into_iter().map(count).filter(|(_, count)| *count > 0).collect();
            for group in shard.groups.iter() {
                let visible = group.applied.streams.streams_from_slot(0).filter(|(_, stream)| !stream.is_base);
                report.streams.extend(visible.map(|(_, stream)| StreamReport {
                    basin_id: stream.basin.0,
                    name: stream.name.to_string(),
                    trim_point: stream.first_seq_num(),
                    tail: stream.tail.seq_num,
                    is_deleting: stream.lifecycle == Lifecycle::Deleting,
                }));
            }
        }
    }
    report
}

fn inspect_segment(config: &ShardConfig, image: &dyn LogImage, segment: SegmentNo) -> SegmentReport {
    let geometry = Geometry { segment_bytes: config.segment_bytes };
    let condition = SegmentCondition::of(image, &SegmentHeader { segment, ..segment_header(config) });
    let format = (condition == SegmentCondition::Intact).then_some(FORMAT);
    let bytes = image.bytes(segment);
    let mut extents = Vec::new();
    if !geometry.is_addressable(segment) {
        return SegmentReport { segment, format, extents };
    }
    let mut at = BLOCK_BYTES;
    while let Some(rest) = bytes.get(at..).filter(|r| !r.is_empty()) {
        let lsn = Lsn(geometry.start(segment).0 - BLOCK_BYTES as u64 + at as u64);
        let header = ExtentHeader::decode(rest).map(|(header, _)| header).filter(|header| header.lsn == lsn);
        // After a corrupt header, the next extent may start at any block. Extents from before the file was recycled
        // have other LSNs.
        let Some(header) = header else {
            at += BLOCK_BYTES;
            continue;
        };
        let is_intact = verify_frames(&header, rest).is_ok();
        extents.push(ExtentReport { header, offset: at as u64, is_intact });
        at += if is_intact { header.extent_bytes() } else { BLOCK_BYTES };
    }
    SegmentReport { segment, format, extents }
}
