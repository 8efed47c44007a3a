//! The periodic message from a shard to another node: its health report and the renewals of its groups
//! (docs/contributors/design/replication.md#idle-groups).
//!
//! ```text
//! disk_pressure u8 | count u16 | renewals | count u16 | reported: group u32 | report, unless no group is reported
//! renewal: group u32 | flags u8 | term u64 | commit u64 | min_match_index u64, in a request
//!          | from u64, to u64, if it has IDs
//! ```

use std::collections::BTreeMap;

use model::{GroupId, ShardId};
use replication::membership::MemberId;
use replication::{MemberIds, Renewal, RenewalKind};

use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::health::HealthReport;

/// Everything that a shard sends to one node at a tick, and for which no request waits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardHeartbeat {
    /// The disk pressure of the shard's log, with its receive window in the upper six bits, as in
    /// [`replication::Message::commit_term`].
    pub disk_pressure: u8,
    /// The renewals of the shard's replicas.
    pub renewals: Vec<(GroupId, Renewal)>,
    /// The health of the shard, and the groups in which both nodes vote. There is at least one.
    pub health: Option<(HealthReport, Vec<GroupId>)>,
}

impl ShardHeartbeat {
    /// Splits the heartbeat by the recipient's shards. Groups without a shard are dropped.
    #[must_use]
    pub fn split_by_shard(self, shard_of: impl Fn(GroupId) -> Option<ShardId>) -> BTreeMap<ShardId, Self> {
        let empty = || Self { disk_pressure: self.disk_pressure, ..Self::default() };
        let mut parts = BTreeMap::new();
        for (group, renewal) in &self.renewals {
            if let Some(shard) = shard_of(*group) {
                parts.entry(shard).or_insert_with(empty).renewals.push((*group, *renewal));
            }
        }
        let Some((report, groups)) = &self.health else { return parts };
        for group in groups {
            if let Some(shard) = shard_of(*group) {
                let health = &mut parts.entry(shard).or_insert_with(empty).health;
                health.get_or_insert_with(|| (report.clone(), Vec::new())).1.push(*group);
            }
        }
        parts
    }

    /// Encodes the heartbeat.
    pub fn encode(&self, w: &mut Writer) {
        let count = |len: usize| u16::try_from(len).expect("a shard sends few renewals at a time");
        w.u8(self.disk_pressure).u16(count(self.renewals.len()));
        for (group, renewal) in &self.renewals {
            put_renewal(w.u32(group.0), renewal);
        }
        let Some((report, groups)) = &self.health else {
            w.u16(0);
            return;
        };
        w.u16(count(groups.len()));
        for group in groups {
            w.u32(group.0);
        }
        report.put(w);
    }

    /// Decodes a heartbeat.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid heartbeat of this version.
    pub fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let disk_pressure = r.u8()?;
        let renewals = (0..get_count(r)?).map(|_| Ok((GroupId(r.u32()?), get_renewal(r)?)));
        let renewals = renewals.collect::<Result<_, Malformed>>()?;
        let groups: Vec<_> = (0..get_count(r)?).map(|_| r.u32().map(GroupId)).collect::<Result<_, _>>()?;
        let health = if groups.is_empty() { None } else { Some((HealthReport::get(r)?, groups)) };
        Ok(Self { disk_pressure, renewals, health })
    }
}

fn get_count(r: &mut Reader<'_>) -> Result<u16, Malformed> {
    Some(r.u16()?).filter(|count| *count <= COUNT_MAX).ok_or(Malformed)
}

fn put_renewal(w: &mut Writer, renewal: &Renewal) {
    let direction = if renewal.kind == RenewalKind::Response { 0 } else { IS_REQUEST };
    w.u8(direction | if renewal.ids.is_some() { HAS_IDS } else { 0 }).u64(renewal.term).u64(renewal.commit);
    if let RenewalKind::Request { min_match_index } = renewal.kind {
        w.u64(min_match_index);
    }
    if let Some(MemberIds { from, to }) = renewal.ids {
        w.u64(from.0).u64(to.0);
    }
}

fn get_renewal(r: &mut Reader<'_>) -> Result<Renewal, Malformed> {
    let flags = r.u8()?;
    if flags > (IS_REQUEST | HAS_IDS) {
        return Err(Malformed);
    }
    let term = r.u64()?;
    let commit = r.u64()?;
    let kind = if flags & IS_REQUEST == 0 {
        RenewalKind::Response
    } else {
        RenewalKind::Request { min_match_index: r.u64()? }
    };
    let ids =
        if flags & HAS_IDS == 0 { None } else { Some(MemberIds { from: MemberId(r.u64()?), to: MemberId(r.u64()?) }) };
    Ok(Renewal { kind, ids, term, commit })
}

/// The maximum number of renewals, and of reported groups. It is several times the number of groups in a cluster.
const COUNT_MAX: u16 = 2048;
const IS_REQUEST: u8 = 1;
const HAS_IDS: u8 = 2;
