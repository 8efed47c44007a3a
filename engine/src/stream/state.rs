//! The applied state of one stream. It takes less than 256 bytes, excluding the name and the index, whether or not the
//! stream is in use.

use std::ops::Range;
use std::sync::Arc;

use coordinators::producers::{AbortedList, Producers};
use model::config::{Cipher, ResolvedStreamConfig};
use model::consumer::ConsumerId;
use model::key_check::KeyRule;
use model::planted_bugs::planted;
use model::{BasinId, Command, Epoch, Feature, FeatureLevel, FencingToken, Holder, Position, StreamId, StreamName};

use crate::event::StreamInfo;
use crate::stream::base::{BaseLink, NewBase};
use crate::stream::index::StreamIndex;
use crate::stream::key_rule::Encryption;
use crate::stream::lease::Lease;
use crate::stream::lost::LostRanges;
use crate::stream::op::BatchOp;
use crate::stream::positions::{ConsumerPosition, Positions};
use crate::stream::retention_pace::RetentionPace;
use crate::stream::skipped::{SkipTime, SkippedRanges};
use crate::stream::writers::Writers;

/// The lifecycle state of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifecycle {
    /// The stream exists.
    Active,
    /// The stream is being deleted. Every operation fails except another deletion.
    Deleting,
}

/// One stream. Apart from `last_tailed_s`, `retention_pace` and evictions, it changes only when an entry is applied.
///
/// Invariants: `trim_point <= tail.seq_num`, and the index covers `trim_point..tail.seq_num`.
#[derive(Debug, Clone)]
pub struct Stream {
    /// The stream's ID. A later stream with the same name gets a different one.
    pub id: StreamId,
    /// The stream's basin.
    pub basin: BasinId,
    /// The stream's name.
    pub name: StreamName,
    /// The configuration, which is shared by all streams that have an equal one.
    pub config: Arc<ResolvedStreamConfig>,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Idempotency key of the request that created the stream.
    pub request_key: Option<u64>,
    /// Time of the deletion request in milliseconds since the Unix epoch, or 0.
    pub deleted_ms: u64,
    /// The locations of the records in the log.
    pub index: StreamIndex,
    /// The sequence number after the last record, with the last record's timestamp.
    pub tail: Position,
    /// Records below this sequence number have been trimmed, or have moved to the base. Clients see
    /// [`Stream::first_seq_num`] instead.
    pub trim_point: u64,
    /// A recovery has replaced the records below this sequence number in the tier, or it is 0. Their local copies may
    /// have values whose tombstones are gone, so reads prefer the tier.
    pub replaced_end: u64,
    /// The sequence numbers that were skipped. A base has none, because the row of its owner lists them.
    pub skipped: SkippedRanges,
    /// The records that were marked as lost. A base has none, because the row of its owner lists them.
    pub lost: LostRanges,
    /// The fencing token. `None` is the empty token.
    pub token: Option<FencingToken>,
    /// The state already includes the entries up to this index, although the group may still replay them. A checkpoint
    /// row can be newer than the group's applied index in the same checkpoint.
    pub as_of: u64,
    /// Time of the last append, or of the creation, in seconds since the Unix epoch.
    pub written_s: u32,
    /// The deadline under which the stream table lists the stream, in seconds since the Unix epoch, or 0 for none.
    pub deadline_s: u32,
    /// Time of the last request from a read session, in seconds on the shard's monotonic clock, or 0 for never.
    pub last_tailed_s: u32,
    /// The pace of retention, if the stream is a partition.
    pub retention_pace: RetentionPace,
    /// The lease state, if the stream has ever had a lease.
    pub lease: Option<Box<Lease>>,
    /// The idempotent producers, if any has written to the stream. Apart from trims, only the stream table may change
    /// them.
    pub producers: Option<Box<Producers>>,
    /// The idempotent writers, if any has appended to the stream. Only the stream table may change them.
    pub writers: Option<Box<Writers>>,
    /// The positions of the consumers that are behind, if there are any. Only the stream table may change them.
    pub positions: Option<Box<Positions>>,
    /// The link to the records that compaction has rewritten, if there are any.
    pub base: Option<Box<BaseLink>>,
    /// True if the stream is a part of the base of another stream.
    pub is_base: bool,
    /// The cipher with which records are encrypted, if any.
    pub cipher: Option<Cipher>,
    /// The other parameters of the encryption and the epoch, unless they are the defaults.
    pub protection: Option<Box<Protection>>,
    /// The lifecycle state.
    pub lifecycle: Lifecycle,
    /// The holder that created the stream. It must not change while the stream is in a table.
    pub holder: Holder,
}

/// The state that keeps wrong writers out of a stream. Most streams have none, and do not allocate it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Protection {
    pub(super) encryption: Encryption,
    epoch: Option<Epoch>,
}

impl Stream {
    /// Returns a new, empty stream.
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
            is_base: name.hidden_part().is_some(),
            name,
            config,
            created_ms,
            request_key: None,
            deleted_ms: 0,
            index: StreamIndex::default(),
            tail: Position::ZERO,
            trim_point: 0,
            replaced_end: 0,
            skipped: SkippedRanges::default(),
            lost: LostRanges::default(),
            token: None,
            as_of: 0,
            written_s: seconds(created_ms),
            deadline_s: 0,
            last_tailed_s: 0,
            retention_pace: RetentionPace::default(),
            lease: None,
            producers: None,
            writers: None,
            positions: None,
            base: None,
            cipher: None,
            protection: None,
            lifecycle: Lifecycle::Active,
            holder: Holder::ANONYMOUS,
        }
    }

    /// Returns the holder towards whose share the stream's producers and writers count.
    #[must_use]
    pub(crate) fn producers_holder(&self) -> Holder {
        self.holder.principal_or_basin(self.basin)
    }

    /// Returns a new, empty base.
    #[must_use]
    pub fn new_base(new: &NewBase) -> Self {
        let stream = Self::new(new.id, new.basin, new.name(), NewBase::config(), new.created_ms);
        Self { tail: Position { seq_num: new.first_seq_num, timestamp: 0 }, trim_point: new.first_seq_num, ..stream }
    }

    /// Returns the description used in listings.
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

    /// Returns the highest epoch of the stream's appends, unless it was cleared.
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        self.protection.as_ref()?.epoch
    }

    pub(crate) fn set_epoch(&mut self, epoch: Option<Epoch>) {
        self.change_protection(|protection| protection.epoch = epoch);
    }

    pub(super) fn change_protection(&mut self, change: impl FnOnce(&mut Protection)) {
        let mut protection = self.protection.as_deref().copied().unwrap_or_default();
        change(&mut protection);
        self.protection = (protection != Protection::default()).then(|| Box::new(protection));
    }

    /// Returns the lowest feature level whose rows can hold the stream's key rule, epoch, lease and replaced records.
    pub(crate) fn required_level(&self) -> FeatureLevel {
        let level_if = |is_used: bool, feature: Feature| if is_used { feature.level() } else { FeatureLevel::BASE };
        let has_expired = self.lease.as_ref().is_some_and(|lease| lease.has_expired);
        level_if(has_expired, Feature::ExclusiveLeases)
            .max(level_if(self.key_rule() != KeyRule::Any, Feature::KeyChecks))
            .max(level_if(self.epoch().is_some(), Feature::Epochs))
            .max(level_if(self.replaced_end > 0, Feature::ReplacedRecords))
    }

    /// Returns whether the stream has no readable records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records_from(self.first_seq_num()) == 0
    }

    /// Returns the count of sequence numbers from `seq_num` to the tail, without the skipped ones.
    #[must_use]
    pub fn records_from(&self, seq_num: u64) -> u64 {
        self.skipped.records_in(seq_num..self.tail.seq_num)
    }

    /// Returns whether the stream has readable records or gaps outside its base.
    #[must_use]
    pub const fn has_own_records(&self) -> bool {
        self.trim_point < self.tail.seq_num
    }

    /// Returns the first sequence number that has not been trimmed. Kafka calls it the log start offset.
    #[must_use]
    pub fn first_seq_num(&self) -> u64 {
        self.base.as_ref().map_or(self.trim_point, |link| link.first_seq_num)
    }

    /// Returns the position of a consumer, or `None` if it is not behind.
    #[must_use]
    pub fn position_of(&self, consumer: ConsumerId) -> Option<ConsumerPosition> {
        self.positions.as_ref()?.get(consumer)
    }

    /// Returns the first sequence number that a consumer of this stream has not committed.
    #[must_use]
    pub fn committed_by(&self, consumer: ConsumerId) -> u64 {
        self.position_of(consumer).map_or(self.tail.seq_num, |position| position.seq_num)
    }

    /// Returns a time at or before the arrival of every record that has not expired, in Unix seconds.
    pub(crate) fn retained_since_s(&self) -> u32 {
        let age_s = self.config.retention_age_secs.and_then(|age_s| u32::try_from(age_s).ok());
        seconds(self.created_ms).max(self.written_s.saturating_sub(age_s.unwrap_or(u32::MAX)))
    }

    /// Lets `change` edit the positions of a stream that is in no table, and removes those that have reached the tail.
    pub(crate) fn change_positions(&mut self, change: impl FnOnce(&mut Positions)) {
        let mut positions = self.positions.take().map(|boxed| *boxed).unwrap_or_default();
        change(&mut positions);
        self.positions = positions.below(self.tail.seq_num, &self.skipped).map(Box::new);
    }

    /// Returns the state of the stream's idempotent and transactional producers.
    #[must_use]
    pub fn producers(&self) -> &Producers {
        self.producers.as_deref().unwrap_or(Producers::NONE)
    }

    /// Returns the state of the stream's idempotent writers.
    pub(crate) fn writers(&self) -> &Writers {
        self.writers.as_deref().unwrap_or(Writers::NONE)
    }

    /// Forgets the writers of a restored row, whose batches may be lost. The row describes the records below
    /// `row_tail`, and any later record may belong to a writer that it does not list.
    pub(crate) fn forget_writers(&mut self, row_tail: u64) {
        if self.writers.is_some() || (self.tail.seq_num > row_tail && !self.is_base) {
            self.writers = Some(Box::new(Writers::forgotten_below(self.tail.seq_num)));
        }
    }

    /// Returns the offset below which every transaction has ended. It is at least the log start offset.
    #[must_use]
    pub fn last_stable_offset(&self) -> u64 {
        self.producers().first_unstable_offset().map_or(self.tail.seq_num, |offset| offset.max(self.first_seq_num()))
    }

    /// Returns the aborted transactions that overlap `offsets`. Those that end below the trim point are forgotten.
    #[must_use]
    pub fn aborted_in(&self, offsets: Range<u64>) -> AbortedList {
        let mut list = self.producers().aborted_in(offsets.clone());
        self.lost.replace_pages(&mut list, &offsets);
        list
    }

    /// Trims the records below `up_to`, including those in the base. The caller must trim the index.
    pub fn trim(&mut self, up_to: u64) {
        self.set_trim_point(self.trim_point.max(up_to.min(self.tail.seq_num)));
        self.base.take_if(|link| !link.trim(up_to));
    }

    /// Replaces the base and the records below the end of `link` with the linked parts. Does nothing if a trim has
    /// passed that end. The caller must trim the index.
    pub fn switch_base(&mut self, link: &BaseLink) {
        let old_end = self.base.as_ref().map_or(self.trim_point, |old| old.end_seq_num());
        if (old_end..=self.tail.seq_num).contains(&link.end_seq_num()) {
            let first_seq_num = self.first_seq_num();
            let mut link = Box::new(link.clone());
            self.set_trim_point(self.trim_point.max(link.end_seq_num()));
            self.base = link.trim(first_seq_num).then_some(link);
        }
    }

    /// Returns the IDs of the parts of the base.
    pub(crate) fn base_parts(&self) -> impl Iterator<Item = StreamId> {
        self.base.iter().flat_map(|link| &link.parts).map(|part| part.id)
    }

    fn set_trim_point(&mut self, trim_point: u64) {
        assert!(
            (self.trim_point..=self.tail.seq_num.max(self.trim_point)).contains(&trim_point),
            "a trim neither brings records back nor removes records that are yet to be written"
        );
        self.trim_point = trim_point;
        if let Some(producers) = &mut self.producers {
            producers.trim(trim_point);
        }
    }

    /// Removes the fencing token if the lease has set it, as a restore must. The lease stays until it expires.
    pub(crate) fn remove_lease_token(&mut self) {
        if self.lease.as_ref().is_some_and(|lease| lease.held.is_some()) {
            self.token = None;
        }
    }

    /// Applies a committed batch. Returns the new trim point if a command moved it, in which case the caller must trim
    /// the index.
    pub fn commit(&mut self, op: &BatchOp) -> Option<u64> {
        assert_eq!(op.first.seq_num, self.tail.seq_num, "sequence numbers are contiguous");
        assert!(op.end.timestamp >= self.tail.timestamp, "timestamps never decrease");
        self.tail = op.end;
        if op.is_gap && !self.is_base {
            let time = SkipTime { timestamp: op.end.timestamp, arrived_s: op.arrived_s };
            self.skipped.push(op.first.seq_num..op.end.seq_num, time);
        } else {
            self.written_s = self.written_s.max(op.arrived_s);
        }
        let before = self.trim_point;
        for (seq_num, command) in &op.commands {
            match command {
                Command::Fence(token) => {
                    let token = (!token.as_str().is_empty()).then(|| token.clone());
                    let ends_lease = planted!(token != self.token, LeaseOutlivesFenceOnDisk => false);
                    if let Some(lease) = self.lease.as_mut().filter(|_| ends_lease) {
                        **lease = lease.ended();
                    }
                    self.token = token;
                }
                Command::Trim(up_to) => {
                    self.trim(planted!(*up_to, TrimTooFar => up_to + 1).min(seq_num + 1));
                }
            }
        }
        (self.trim_point > before).then_some(self.trim_point)
    }

    /// Returns the time of the next background action (expiry, deletion or purge) in seconds since the Unix epoch, or 0
    /// for none.
    #[must_use]
    pub fn next_deadline_s(&self) -> u32 {
        if self.is_base {
            // The next action depends on the owner, so the leader has to check.
            return 1;
        }
        let timed_s = self.timed_deadline_s();
        let is_paused = self.retention_pace.is_paused(self.written_s);
        let has_lease = self.lease.as_deref().is_some_and(Lease::is_running);
        if (self.config.retention_bytes.is_none() && !is_paused && !has_lease) || self.lifecycle != Lifecycle::Active {
            return timed_s;
        }
        // The expiry time of a paused partition has usually passed, and would make it due after every append.
        let timed_s = if is_paused { 0 } else { timed_s };
        // Summing the index after each append would be slow, so the size is checked shortly afterwards. Further appends
        // must not postpone that check. A lease needs a check too, because only the leader knows its deadline.
        let check_s = self.written_s.saturating_add(if has_lease { LEASE_CHECK_DELAY_S } else { SIZE_CHECK_DELAY_S });
        [timed_s, self.deadline_s].into_iter().filter(|at_s| *at_s != 0).fold(check_s, u32::min)
    }

    /// Like [`Stream::next_deadline_s`], for a stream whose size has just been checked.
    #[must_use]
    pub(crate) fn timed_deadline_s(&self) -> u32 {
        match self.lifecycle {
            Lifecycle::Deleting => seconds(self.deleted_ms).saturating_add(PURGE_DELAY_S),
            Lifecycle::Active => {
                let expiry = self.expiry_s();
                let empty = self.empty_deadline_s(&self.config);
                if expiry == 0 || (empty != 0 && empty < expiry) { empty } else { expiry }
            }
        }
    }

    /// Records that retention has trimmed the stream at `now_s`, or has searched it in vain.
    pub(crate) fn record_retention(&mut self, now_s: u32) {
        if self.config.partition.is_some() {
            self.retention_pace.record(now_s);
        }
    }

    /// Returns the time at which the oldest records expire, or 0 for never.
    fn expiry_s(&self) -> u32 {
        let in_base = self.base.as_ref().and_then(|link| link.arrivals.first_value()).map(seconds);
        let oldest_s = in_base.or_else(|| self.index.arrived_s());
        let Some(age_secs) = self.config.retention_age_secs else {
            return 0;
        };
        let Some(oldest_s) = oldest_s else {
            return 0;
        };
        u32::try_from(u64::from(oldest_s).saturating_add(age_secs).saturating_add(1)).unwrap_or(0)
    }

    /// Returns the time at which the stream is deleted under `config` if it stays empty, or 0 for never. A
    /// partition stays as long as its topic.
    pub(crate) fn empty_deadline_s(&self, config: &ResolvedStreamConfig) -> u32 {
        let min_age_secs = config.delete_on_empty_min_age_secs;
        if min_age_secs == 0 || !self.is_empty() || config.partition.is_some() {
            return 0;
        }
        let since_s = planted!(self.written_s, EmptyAgeFromCreation => seconds(self.created_ms));
        u32::try_from(u64::from(since_s).saturating_add(min_age_secs)).unwrap_or(0)
    }

    /// Returns the latest arrival second that has expired at `now_s` under `config`, or `None` if nothing can have
    /// expired.
    #[must_use]
    pub fn expiry_cutoff_s(config: &ResolvedStreamConfig, now_s: u32) -> Option<u32> {
        let cutoff = u64::from(now_s).checked_sub(config.retention_age_secs?)?;
        // A record that arrived at second s is older than `age_secs` from second s + age_secs + 1 on.
        Some(u32::try_from(cutoff).unwrap_or(u32::MAX).saturating_sub(planted!(1, ExpiresEarly => 0)))
    }

    /// Returns the sequence number below which records have expired at `now_s` under `config`. It considers only
    /// the base, or else the in-memory entries. In that case, the caller must check that no cold record is newer.
    #[must_use]
    pub fn expired_up_to(&self, config: &ResolvedStreamConfig, now_s: u32) -> u64 {
        Self::expiry_cutoff_s(config, now_s).map_or(0, |cutoff_s| match &self.base {
            Some(link) => link.arrivals.end_at(u64::from(cutoff_s) * 1000),
            None => self.index.first_since(cutoff_s, self.tail.seq_num),
        })
    }

    /// Estimates the metered bytes of the cold records that a trim from `from` to `to` removes. The result is at least
    /// 1 if it removes any.
    #[must_use]
    pub fn cold_bytes_below(&self, from: u64, to: u64) -> u64 {
        let Some(cold) = self.index.cold() else { return 0 };
        let end = self.index.first_hot(self.tail.seq_num);
        let all = end.saturating_sub(from);
        let taken = to.min(end).saturating_sub(from);
        let part = u128::from(cold.metered_bytes) * u128::from(taken) / u128::from(all.max(1));
        u64::try_from(part).unwrap_or(u64::MAX).max(u64::from(taken > 0))
    }

    /// Checks the invariants, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub(crate) fn check(&self) {
        assert!(self.trim_point <= self.tail.seq_num, "the trim point does not exceed the tail");
        assert!(
            self.base
                .as_ref()
                .is_none_or(|link| link.first_seq_num < link.end_seq_num() && link.end_seq_num() <= self.trim_point),
            "a base is not empty, and precedes the stream's own records"
        );
        assert!(
            self.token.as_ref().is_none_or(|token| !token.as_str().is_empty()),
            "the empty token is stored as None"
        );
        assert_eq!(
            self.lifecycle == Lifecycle::Active,
            self.deleted_ms == 0,
            "exactly the deleted streams have a deletion time"
        );
        match (self.index.cold(), self.index.entries().first()) {
            (Some(cold), _) => assert!(cold.first <= cold.last, "the range of cold segments is not empty"),
            (None, Some(first)) => {
                assert!(first.first_seq_num <= self.trim_point, "the index starts at or before the trim point")
            }
            (None, None) => assert!(!self.has_own_records(), "a stream with records has an index"),
        }
    }
}

/// Converts milliseconds to whole seconds, saturating at `u32::MAX` (the year 2106).
#[must_use]
pub fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(u32::MAX)
}

/// Seconds for which a deleted stream's name stays taken, so that clients can observe the deletion.
const PURGE_DELAY_S: u32 = 1;
/// Seconds from an append to the check of the stream's size limit.
const SIZE_CHECK_DELAY_S: u32 = 2;
/// Seconds from an append to the check of the lease. No lease is shorter.
const LEASE_CHECK_DELAY_S: u32 = 1;

const _: () = assert!(size_of::<Stream>() <= 256, "a stream takes at most 256 bytes, excluding its name");
