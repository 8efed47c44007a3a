//! Oracle for one stream.

use std::collections::VecDeque;
use std::sync::Arc;

use engine::format::frame::FrameHeader;
use engine::log::Lsn;
use model::config::{Cipher, ResolvedStreamConfig, TimestampingMode};
use model::key_check::KeyRule;
use model::stored::{StoredRecord, StoredRecords};
use model::{BasinId, Command, Position, StreamName};

use crate::attempts::SentAppend;
use crate::oracle::ExtentContext;
use crate::oracle::lease::LeaseOracle;
use crate::payload::{self, Attempt};
use crate::violation::{Rule, Violation, violated};

/// A batch as stored in the log.
#[derive(Debug, Clone)]
pub(crate) struct LoggedBatch {
    /// Sequence number of the first record.
    pub first: u64,
    /// The attempt that sent the batch, or `None` if the batch is only a command.
    pub attempt: Option<Attempt>,
    /// Timestamp of each record.
    pub timestamps: Box<[u64]>,
    /// Commands with their indexes in the batch.
    pub commands: Box<[(u32, Command)]>,
    /// Position of the frame.
    pub lsn: Lsn,
    /// Positions of copies made by the cleaner, oldest first.
    pub copies: Vec<Lsn>,
    /// Size of the frame in bytes.
    pub frame_bytes: u32,
    /// Arrival time in seconds on the shard's wall clock.
    pub arrived_s: u32,
    /// Metered size of the records, in bytes.
    pub metered_bytes: u32,
}

impl LoggedBatch {
    /// Returns the positions of the frame and of all its copies.
    pub(crate) fn positions(&self) -> impl Iterator<Item = Lsn> {
        [self.lsn].into_iter().chain(self.copies.iter().copied())
    }

    /// Returns the sequence number after the last record.
    #[must_use]
    pub(crate) const fn end(&self) -> u64 {
        self.first + self.timestamps.len() as u64
    }
}

/// A value together with its recent history.
#[derive(Debug, Clone)]
pub(crate) struct Versions<T> {
    last: VecDeque<T>,
    count: u64,
}

impl<T: PartialEq> Versions<T> {
    fn new(first: T) -> Self {
        Self { last: VecDeque::from([first]), count: 1 }
    }

    pub(super) fn push(&mut self, value: T) {
        if self.last.len() == VERSIONS_MAX {
            self.last.pop_front();
        }
        self.last.push_back(value);
        self.count += 1;
    }

    pub(crate) fn current(&self) -> &T {
        self.last.back().expect("there is always a current value")
    }

    /// Returns the number of versions so far.
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// Returns true if any version since version `count` equals `value`, or if that version is no longer kept.
    pub(crate) fn had_value(&self, value: &T, count: u64) -> bool {
        self.any_since(count, |v| v == value)
    }

    /// Returns true if any version since version `count` matches the predicate, or if that version is no longer kept.
    pub(crate) fn any_since(&self, count: u64, predicate: impl FnMut(&T) -> bool) -> bool {
        let back = usize::try_from(self.count - count + 1).unwrap_or(usize::MAX);
        back > self.last.len() || self.last.iter().rev().take(back).any(predicate)
    }
}

/// The oracle for one stream.
#[derive(Debug, Clone)]
pub(crate) struct StreamOracle {
    /// Basin of the stream.
    pub basin: BasinId,
    /// Name of the stream.
    pub name: StreamName,
    /// Current and recent configurations.
    pub(crate) config: Versions<Arc<ResolvedStreamConfig>>,
    /// Time of the delete request in Unix milliseconds, if the stream is being deleted.
    pub deleted_ms: Option<u64>,
    /// Batches with at least one untrimmed record, in order.
    pub batches: VecDeque<LoggedBatch>,
    /// Recent fully trimmed batches. Readers that started before the trim may still read them for a while.
    recently_trimmed: VecDeque<LoggedBatch>,
    /// Recent trims: the trim point and the time at which it became durable.
    trims: VecDeque<(u64, u64)>,
    /// Records below this sequence number have expired.
    pub expired_to: u64,
    /// Metered size of all records ever appended, in bytes.
    pub appended_metered_bytes: u64,
    /// The durable tail.
    pub tail: Position,
    /// Records below this sequence number are removed.
    pub trim_point: u64,
    /// Current and recent fencing tokens. The empty string means none.
    pub(crate) token: Versions<String>,
    /// Cipher of the records.
    pub cipher: Option<Cipher>,
    /// The keys with which the stream accepts records.
    pub key_rule: KeyRule,
    /// Current and recent leases.
    pub(crate) lease: Versions<Option<LeaseOracle>>,
    /// The generation of the latest lease, or 0.
    pub lease_generation: u64,
    /// Time of the last write in seconds on the shard's wall clock.
    pub written_s: u32,
    /// Highest tail reported to any client.
    pub reported_tail: u64,
}

impl StreamOracle {
    pub(super) fn new(
        basin: BasinId,
        name: StreamName,
        config: Arc<ResolvedStreamConfig>,
        cipher: Option<Cipher>,
        created_ms: u64,
    ) -> Self {
        Self {
            basin,
            name,
            config: Versions::new(config),
            deleted_ms: None,
            batches: VecDeque::new(),
            recently_trimmed: VecDeque::new(),
            trims: VecDeque::new(),
            expired_to: 0,
            appended_metered_bytes: 0,
            tail: Position::ZERO,
            trim_point: 0,
            token: Versions::new(String::new()),
            cipher,
            key_rule: KeyRule::Any,
            lease: Versions::new(None),
            lease_generation: 0,
            written_s: seconds(created_ms),
            reported_tail: 0,
        }
    }

    pub(super) fn configure(&mut self, config: Arc<ResolvedStreamConfig>) {
        self.config.push(config);
    }

    /// Decodes a batch of this stream and checks its internal consistency.
    pub(super) fn decode(
        &self,
        frame: &FrameHeader,
        payload: &[u8],
        lsn: Lsn,
        context: ExtentContext,
    ) -> Result<LoggedBatch, Violation> {
        let mut timestamps = Vec::with_capacity(frame.numbers_count as usize);
        let mut commands = Vec::new();
        let mut attempt = None;
        let mut last = self.tail;
        let mut index = 0u32;
        for record in StoredRecords::new(payload) {
            let Ok(record) = record else {
                return violated(Rule::Atomic, format!("stream `{}`: cannot decode a record", self.name));
            };
            if record.position.seq_num != last.seq_num {
                let message = format!(
                    "stream `{}`: found record {} where {} was expected",
                    self.name, record.position.seq_num, last.seq_num
                );
                return violated(Rule::Dense, message);
            }
            let timestamp_max = if self.allows_future() { u64::MAX } else { context.wall_ms_max };
            let timestamp = record.position.timestamp;
            if timestamp < last.timestamp || timestamp > timestamp_max.max(last.timestamp) {
                let message =
                    format!("stream `{}`: timestamp {timestamp} is out of range after {}", self.name, last.timestamp);
                return violated(Rule::Timestamps, message);
            }
            match record.command() {
                Some(command) => commands.push((index, command)),
                None => match payload::identify(&record, self.cipher) {
                    Some((origin, at)) if at == index && attempt.is_none_or(|a| a == origin) => attempt = Some(origin),
                    _ if record.encrypted.is_some() != self.cipher.is_some() => {
                        let kind = if record.encrypted.is_some() { "encrypted" } else { "plaintext" };
                        return violated(
                            Rule::Encrypted,
                            format!("stream `{}` has an unexpected {kind} record", self.name),
                        );
                    }
                    _ => return violated(Rule::Atomic, format!("stream `{}`: no client sent this body", self.name)),
                },
            }
            timestamps.push(timestamp);
            last = Position { seq_num: last.seq_num + 1, timestamp };
            index += 1;
        }
        let declared = (frame.first_seq_num, frame.numbers_count, frame.first_timestamp, frame.last_timestamp);
        let actual = (self.tail.seq_num, index, timestamps.first().copied().unwrap_or(0), last.timestamp);
        if declared != actual {
            return violated(
                Rule::Atomic,
                format!("stream `{}`: the frame header has {declared:?} but the records have {actual:?}", self.name),
            );
        }
        let frame_bytes = u32::try_from(frame.frame_bytes()).expect("an extent is a few MiB");
        let timestamps = timestamps.into();
        let commands = commands.into();
        let first = self.tail.seq_num;
        let arrived_s = frame.arrived_s;
        let metered_bytes = frame.metered_bytes;
        let copies = Vec::new();
        Ok(LoggedBatch { first, attempt, timestamps, commands, lsn, copies, frame_bytes, arrived_s, metered_bytes })
    }

    /// Checks a moved frame against the batches that it copies.
    ///
    /// The cleaner copies one frame. A repair writes the result of a read, which joins batches and omits trimmed
    /// records.
    pub(super) fn apply_moved_frame(&mut self, frame: &FrameHeader, payload: &[u8], lsn: Lsn) -> Result<(), Violation> {
        let first = frame.first_seq_num;
        let end = frame.end_seq_num();
        if end <= self.trim_point {
            // The records were trimmed while their copy was in flight.
            return Ok(());
        }
        let Some(batch) = self.batch_of(first.max(self.trim_point)).filter(|_| end <= self.tail.seq_num) else {
            let message = format!("stream `{}`: the moved frame at {first} has no original", self.name);
            return violated(Rule::Dense, message);
        };
        let mut is_copy = (first..end) != (batch.first..batch.end())
            || (frame.arrived_s, frame.metered_bytes) == (batch.arrived_s, batch.metered_bytes);
        let mut next = first;
        for record in StoredRecords::new(payload) {
            let Ok(record) = record else { return violated(Rule::Atomic, "cannot decode a moved record") };
            is_copy &= record.position.seq_num == next && (next < self.trim_point || self.has_record(&record));
            next += 1;
        }
        if !is_copy || next != end {
            let message = format!("stream `{}`: the moved frame at {first} differs from its original", self.name);
            return violated(Rule::Atomic, message);
        }
        let copied = self.batches.iter_mut().filter(|batch| batch.first < end && first < batch.end());
        copied.for_each(|batch| batch.copies.push(lsn));
        Ok(())
    }

    /// Returns true if the stream has this record, with the same position and from the same attempt.
    fn has_record(&self, record: &StoredRecord<'_>) -> bool {
        let Position { seq_num, timestamp } = record.position;
        let Some(batch) = self.batch_of(seq_num) else { return false };
        let origin = payload::identify(record, self.cipher);
        batch.timestamps[usize::try_from(seq_num - batch.first).expect("a batch is small")] == timestamp
            && (record.command().is_some() || origin.is_some_and(|(origin, _)| Some(origin) == batch.attempt))
    }

    /// Returns true if the current or a recent configuration allows future timestamps.
    fn allows_future(&self) -> bool {
        self.config.last.iter().any(|c| c.timestamping_uncapped && c.timestamping_mode() != TimestampingMode::Arrival)
    }

    /// Checks that the batch matches its request and that the request's conditions held.
    pub(super) fn check_admission(&self, sent: &SentAppend, batch: &LoggedBatch) -> Result<(), Violation> {
        let name = &self.name;
        if sent.records_count as usize != batch.timestamps.len() {
            let message =
                format!("stream `{name}`: {} of {} records were stored", batch.timestamps.len(), sent.records_count);
            return violated(Rule::Atomic, message);
        }
        if sent.basin != self.basin || sent.stream != self.name {
            return violated(Rule::SentOnce, format!("stream `{name}` has a batch that was sent to `{}`", sent.stream));
        }
        if let Some(wanted) = sent.match_seq_num.filter(|wanted| *wanted != batch.first) {
            return violated(
                Rule::Conditions,
                format!("stream `{name}`: admitted at {} with match_seq_num {wanted}", batch.first),
            );
        }
        if let Some(attempt) = batch.attempt.filter(|_| self.cipher.is_some())
            && self.key_rule != KeyRule::Only(payload::key_check(attempt))
        {
            return violated(Rule::Encrypted, format!("stream `{name}`: admitted a key against {:?}", self.key_rule));
        }
        let token = self.token.current();
        let is_leased = self.lease.current().as_ref().is_some_and(|lease| !lease.has_expired);
        match &sent.fencing_token {
            None if is_leased && batch.attempt.is_some() => {
                violated(Rule::Leases, format!("stream `{name}`: admitted without a token before its lease had ended"))
            }
            Some(given) if given != token => violated(
                Rule::Fenced,
                format!("stream `{name}`: admitted with token `{given}` while `{token}` was active"),
            ),
            _ if self.deleted_ms.is_some() => {
                violated(Rule::DeleteLawful, format!("stream `{name}`: admitted while it was being deleted"))
            }
            _ => Ok(()),
        }
    }

    /// Applies a key rule. An encrypted stream gets its first one at its creation, and its key only once.
    pub(super) fn set_key_rule(&mut self, rule: KeyRule) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.key_rule, rule);
        match (before, rule) {
            (KeyRule::Any, KeyRule::First) | (KeyRule::First, KeyRule::Only(_)) if self.cipher.is_some() => Ok(()),
            _ => violated(Rule::Encrypted, format!("stream `{}`: {rule:?} replaces {before:?}", self.name)),
        }
    }

    /// Applies a batch. Returns true if it ended a lease by setting a different fencing token.
    pub(super) fn apply_batch(&mut self, batch: LoggedBatch, now_us: u64) -> bool {
        let mut ends_lease = false;
        let trim_point = self.trim_point;
        for (index, command) in &batch.commands {
            match command {
                Command::Fence(token) => {
                    ends_lease |= self.lease.current().is_some() && token.as_str() != self.token.current();
                    self.token.push(token.as_str().to_owned());
                }
                Command::Trim(up_to) => {
                    self.trim_point = self.trim_point.max((*up_to).min(batch.first + u64::from(*index) + 1));
                }
            }
        }
        let timestamp = *batch.timestamps.last().expect("a batch has records");
        self.tail = Position { seq_num: batch.end(), timestamp };
        self.written_s = self.written_s.max(batch.arrived_s);
        self.appended_metered_bytes += u64::from(batch.metered_bytes);
        self.batches.push_back(batch);
        self.drop_trimmed();
        if self.trim_point > trim_point {
            self.trims.push_back((self.trim_point, now_us));
            if self.trims.len() > VERSIONS_MAX {
                self.trims.pop_front();
            }
        }
        if ends_lease {
            self.lease.push(None);
        }
        ends_lease
    }

    /// Returns the metered size of all batches that have a readable record.
    pub(crate) fn metered_bytes(&self) -> u64 {
        self.batches.iter().map(|batch| u64::from(batch.metered_bytes)).sum()
    }

    /// Applies an expiry up to `up_to`, and checks that the records were old enough.
    pub(super) fn expire(&mut self, up_to: u64, context: ExtentContext) -> Result<(), Violation> {
        let now_s = seconds(context.wall_ms_max);
        let ages = self.config.last.iter().filter_map(|c| c.retention_age_secs).min();
        let gone = self.batches.iter().take_while(|b| b.first < up_to);
        for batch in gone {
            let is_old = ages.is_some_and(|age| u64::from(batch.arrived_s) + age < u64::from(now_s));
            if !is_old {
                let message = format!(
                    "stream `{}`: a batch expired at {now_s} s although it arrived at {} s",
                    self.name, batch.arrived_s
                );
                return violated(Rule::TrimLawful, message);
            }
        }
        self.trim_point = self.trim_point.max(up_to.min(self.tail.seq_num));
        self.expired_to = self.trim_point;
        self.drop_trimmed();
        Ok(())
    }

    /// Returns true if delete-on-empty may delete the stream at `at_ms`.
    pub(super) fn is_empty_too_long(&self, at_ms: u64) -> bool {
        let min_age = self.config.last.iter().map(|c| c.delete_on_empty_min_age_secs).filter(|age| *age > 0).min();
        let is_empty = self.trim_point == self.tail.seq_num;
        is_empty && min_age.is_some_and(|age| u64::from(self.written_s) + age <= u64::from(seconds(at_ms)))
    }

    /// Removes all records because the stream is gone.
    pub(super) fn drop_all(&mut self) {
        self.trim_point = self.tail.seq_num;
        self.batches.clear();
    }

    fn drop_trimmed(&mut self) {
        let dead = self.batches.iter().take_while(|b| b.end() <= self.trim_point).count();
        self.recently_trimmed.extend(self.batches.drain(..dead));
        let too_many = self.recently_trimmed.len().saturating_sub(VERSIONS_MAX);
        self.recently_trimmed.drain(..too_many);
    }

    /// Returns the time at which a trim command removed this record, if that trim is still kept.
    pub(crate) fn trimmed_us(&self, seq_num: u64) -> Option<u64> {
        self.trims.iter().find(|(to, _)| *to > seq_num).map(|(_, at_us)| *at_us)
    }

    /// Returns the batch that holds this record, including recently trimmed batches.
    #[must_use]
    pub(crate) fn batch_or_trimmed(&self, seq_num: u64) -> Option<&LoggedBatch> {
        let holds = |b: &&LoggedBatch| b.first <= seq_num && seq_num < b.end();
        self.batch_of(seq_num).or_else(|| self.recently_trimmed.iter().find(holds))
    }

    /// Returns the untrimmed batch that holds this record.
    #[must_use]
    pub(crate) fn batch_of(&self, seq_num: u64) -> Option<&LoggedBatch> {
        let at = self.batches.partition_point(|b| b.end() <= seq_num);
        self.batches.get(at).filter(|b| b.first <= seq_num)
    }
}

/// Converts milliseconds to whole seconds.
pub(crate) fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(u32::MAX)
}

/// Number of versions kept of each changing value.
const VERSIONS_MAX: usize = 64;
