//! One stream, as its group agrees on it. Kept under 256 bytes beside its name and index, whether anybody uses it or not.

use std::sync::Arc;

use model::config::{Cipher, ResolvedStreamConfig};
use model::mutation::{Mutation, planted};
use model::{BasinId, Command, FencingToken, Position, StreamId, StreamName};

use crate::event::StreamInfo;
use crate::stream::index::StreamIndex;
use crate::stream::lease::Lease;
use crate::stream::op::BatchOp;

/// Whether a stream is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Life {
    /// It is.
    Active,
    /// It is being deleted: nothing works but deleting it again.
    Deleting,
}

/// One stream. Changed by entries that are applied, and by nothing else, but for when somebody asked for it.
///
/// Invariants: `trim_point <= tail.seq_num`; the index covers `trim_point..tail.seq_num`.
#[derive(Debug, Clone)]
pub struct Stream {
    /// Its incarnation.
    pub id: StreamId,
    /// Its basin.
    pub basin: BasinId,
    /// Its name.
    pub name: StreamName,
    /// Its configuration; shared by all streams that have the same.
    pub config: Arc<ResolvedStreamConfig>,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Idempotency key of the request that created it.
    pub request_key: Option<u64>,
    /// When its deletion was asked for, in milliseconds since the Unix epoch.
    pub deleted_ms: u64,
    /// Where its records are.
    pub index: StreamIndex,
    /// The number behind the last record, and the last one's timestamp.
    pub tail: Position,
    /// Records below are gone.
    pub trim_point: u64,
    /// Fencing token; `None` is the empty one.
    pub token: Option<FencingToken>,
    /// Entries up to this one are in it already, though its group may have to apply them: a row of a checkpoint can be newer
    /// than what its file says of the group.
    pub as_of: u64,
    /// When it was last written, or created, in seconds since the Unix epoch.
    pub written_s: u32,
    /// The deadline it is listed under, in seconds since the Unix epoch; 0 is none.
    pub deadline_s: u32,
    /// When somebody who reads on and on asked last, in seconds of the shard's running clock; 0 is never.
    pub attended_s: u32,
    /// Its lease, if it ever had one.
    pub lease: Option<Box<Lease>>,
    /// Its cipher.
    pub cipher: Option<Cipher>,
    /// Whether it is there.
    pub life: Life,
}

impl Stream {
    /// A new stream.
    #[must_use]
    pub fn new(
        id: StreamId,
        basin: BasinId,
        name: StreamName,
        config: Arc<ResolvedStreamConfig>,
        created_ms: u64,
    ) -> Self {
        Self {
            id,
            basin,
            name,
            config,
            created_ms,
            request_key: None,
            deleted_ms: 0,
            index: StreamIndex::default(),
            tail: Position::ZERO,
            trim_point: 0,
            token: None,
            as_of: 0,
            written_s: seconds(created_ms),
            deadline_s: 0,
            attended_s: 0,
            lease: None,
            cipher: None,
            life: Life::Active,
        }
    }

    /// As listings show it.
    #[must_use]
    pub fn info(&self) -> StreamInfo {
        StreamInfo {
            name: self.name.clone(),
            created_at_ms: self.created_ms,
            deleted_at_ms: (self.deleted_ms != 0).then_some(self.deleted_ms),
            cipher: self.cipher,
            claimed_by: self.config.claimed_by(),
        }
    }

    /// Whether no record is left.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.trim_point == self.tail.seq_num
    }

    /// Makes a committed batch visible; returns the new trim point if commands moved it. The caller trims the index.
    pub fn commit(&mut self, op: &BatchOp) -> Option<u64> {
        assert_eq!(op.first.seq_num, self.tail.seq_num, "numbers are dense");
        assert!(op.end.timestamp >= self.tail.timestamp, "timestamps never fall");
        self.tail = op.end;
        self.written_s = self.written_s.max(op.arrived_s);
        let before = self.trim_point;
        for (seq_num, command) in &op.commands {
            match command {
                Command::Fence(token) => {
                    let token = (!token.as_str().is_empty()).then(|| token.clone());
                    let ends = planted!(token != self.token, LeaseOutlivesFenceOnDisk => false);
                    if let Some(lease) = self.lease.as_mut().filter(|_| ends) {
                        lease.held = None;
                    }
                    self.token = token;
                }
                Command::Trim(up_to) => {
                    let up_to = up_to + u64::from(Mutation::TrimTooFar.is_on());
                    self.trim_point = self.trim_point.max(up_to.min(seq_num + 1));
                }
            }
        }
        (self.trim_point > before).then_some(self.trim_point)
    }

    /// When something is to be done about it without being asked, in seconds since the Unix epoch; 0 is never.
    #[must_use]
    pub fn next_deadline_s(&self) -> u32 {
        match self.life {
            Life::Deleting => seconds(self.deleted_ms).saturating_add(PURGE_DELAY_S),
            Life::Active => {
                let expiry = self.expiry_s();
                let empty = self.empty_deadline_s(&self.config);
                if expiry == 0 || (empty != 0 && empty < expiry) { empty } else { expiry }
            }
        }
    }

    /// When the oldest records expire.
    fn expiry_s(&self) -> u32 {
        let (Some(age_secs), Some(oldest_s)) = (self.config.retention_age_secs, self.index.arrived_s()) else {
            return 0;
        };
        u32::try_from(u64::from(oldest_s).saturating_add(age_secs).saturating_add(1)).unwrap_or(0)
    }

    /// When the stream is deleted for being empty, if it stays so, under this configuration; 0 is never.
    pub(crate) fn empty_deadline_s(&self, config: &ResolvedStreamConfig) -> u32 {
        let min_age_secs = config.delete_on_empty_min_age_secs;
        if min_age_secs == 0 || !self.is_empty() {
            return 0;
        }
        let since_s = planted!(self.written_s, EmptyAgeFromCreation => seconds(self.created_ms));
        u32::try_from(u64::from(since_s).saturating_add(min_age_secs)).unwrap_or(0)
    }

    /// What arrived at this second or before has expired at `now_s`, under this configuration; `None` when nothing can have.
    #[must_use]
    pub fn expiry_cutoff_s(config: &ResolvedStreamConfig, now_s: u32) -> Option<u32> {
        let cutoff = u64::from(now_s).checked_sub(config.retention_age_secs?)?;
        // A record that arrived at second s is older than `age_secs` from second s + age_secs + 1 on.
        let early = u32::from(!Mutation::ExpiresEarly.is_on());
        Some(u32::try_from(cutoff).unwrap_or(u32::MAX).saturating_sub(early))
    }

    /// The number below which records have expired at `now_s`, under this configuration, unless some of what has left memory is
    /// younger.
    #[must_use]
    pub fn expired_up_to(&self, config: &ResolvedStreamConfig, now_s: u32) -> u64 {
        Self::expiry_cutoff_s(config, now_s).map_or(0, |cutoff_s| self.index.first_since(cutoff_s, self.tail.seq_num))
    }

    /// About how many metered bytes a trim takes of what has left memory: at least one if there is any.
    #[must_use]
    pub fn cold_bytes_below(&self, from: u64, to: u64) -> u64 {
        let Some(cold) = self.index.cold() else { return 0 };
        let end = self.index.first_hot(self.tail.seq_num);
        let (all, taken) = (end.saturating_sub(from), to.min(end).saturating_sub(from));
        let part = u128::from(cold.metered_bytes) * u128::from(taken) / u128::from(all.max(1));
        u64::try_from(part).unwrap_or(u64::MAX).max(u64::from(taken > 0))
    }

    /// Proves what must hold of it. For tests and the simulator.
    ///
    /// # Panics
    /// When something does not hold.
    pub(crate) fn check(&self) {
        assert!(self.trim_point <= self.tail.seq_num, "only what was written is trimmed");
        assert!(self.token.as_ref().is_none_or(|token| !token.as_str().is_empty()), "the empty token is none");
        assert_eq!(self.life == Life::Active, self.deleted_ms == 0, "what is being deleted says since when");
        match (self.index.cold(), self.index.entries().first()) {
            (Some(cold), _) => assert!(cold.first <= cold.last, "what has left memory is somewhere"),
            (None, Some(first)) => {
                assert!(first.first_seq_num <= self.trim_point, "the index begins no later than the records")
            }
            (None, None) => assert!(self.is_empty(), "records are in the index"),
        }
    }
}

/// Whole seconds of a time in milliseconds; the end of the century's end for times beyond.
#[must_use]
pub fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(u32::MAX)
}

/// How long the name of a deleted stream stays taken, so that its deletion can be seen.
const PURGE_DELAY_S: u32 = 1;

const _: () = assert!(size_of::<Stream>() <= 216, "a stream costs less than 256 bytes beside its name");
