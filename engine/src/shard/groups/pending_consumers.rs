//! The leader's view of the consumers of a group: their staged states, and the slices in which it scans the streams of
//! a new consumer and removes the positions of a deleted one. See docs/contributors/design/subscriptions.md.

use std::collections::{BTreeMap, VecDeque};

use model::consumer::{ConsumerId, ConsumerKey, InstallState, StreamPosition};
use model::{NamePrefix, StreamId};

use crate::consumers::{Installation, Installations};
use crate::stream::positions::ConsumerOp;
use crate::stream::state::Stream;
use crate::stream::table::{StreamTable, slot_of};

/// The leader's volatile state of consumers. A new leader starts each scan again, which is harmless because no record
/// is delivered before the scan ends.
#[derive(Debug, Default)]
pub(crate) struct PendingConsumers {
    /// The staged state of each consumer that has one, with the index of its entry.
    pub(super) states: BTreeMap<ConsumerKey, (u64, Option<InstallState>)>,
    /// The staged commits and seeks, in the order of the log.
    pub(super) moves: VecDeque<StagedMove>,
    /// The last name that each scan has visited.
    pub(super) scanned_to: BTreeMap<ConsumerKey, NamePrefix>,
    /// The table slot at which each removal continues.
    pub(super) removed_to: BTreeMap<ConsumerKey, u32>,
    /// The consumer that got the last slice.
    pub(super) last: Option<ConsumerKey>,
    /// The lost records that the consumers' rows do not count yet.
    pub(super) losses: BTreeMap<ConsumerKey, Losses>,
    /// The temporary consumers whose installations are staged.
    pub(super) installing: BTreeMap<ConsumerKey, Installation>,
    /// The last time at which each temporary consumer was known to have its session, in microseconds.
    pub(super) attended_us: BTreeMap<ConsumerKey, u64>,
}

/// A commit or seek that is not applied yet.
#[derive(Debug)]
pub(super) struct StagedMove {
    /// The index of its entry.
    pub(super) index: u64,
    pub(super) consumer: ConsumerId,
    pub(super) streams: Vec<StreamId>,
}

/// Records that one consumer has lost.
#[derive(Debug, Default)]
pub(super) struct Losses {
    pub(super) deleted_records: u64,
    pub(super) trimmed_records: u64,
    /// The time from which they may be logged, in microseconds.
    pub(super) due_us: u64,
}

impl PendingConsumers {
    pub(super) fn next_scan(
        &mut self,
        streams: &StreamTable,
        consumer: ConsumerKey,
        installation: &Installation,
    ) -> ConsumerOp {
        let prefix = &installation.prefix;
        let after = self.scanned_to.remove(&consumer).unwrap_or_else(NamePrefix::empty);
        let page: Vec<&Stream> = streams.list(consumer.basin, prefix, &after).take(SLICE_STREAMS_MAX).collect();
        let Some(last) = page.last() else {
            return ConsumerOp::Update(Some(Installation { state: InstallState::Active, ..installation.clone() }));
        };
        let last = NamePrefix::of_stream(last.name.as_str()).expect("a listed name is a valid prefix");
        self.scanned_to.insert(consumer, last);
        ConsumerOp::Rewind(page.iter().filter(|stream| !stream.is_empty()).map(|stream| stream.id).collect())
    }

    pub(super) fn next_removal(&mut self, streams: &StreamTable, consumer: ConsumerKey) -> ConsumerOp {
        let behind = streams.behind_from(consumer.id, self.removed_to.remove(&consumer).unwrap_or(0));
        let removal = |stream: &Stream| {
            let generation = stream.position_of(consumer.id).map_or(0, |position| position.generation);
            StreamPosition { generation, ..StreamPosition::new(stream.id, u64::MAX) }
        };
        let page: Vec<_> = behind.take(SLICE_STREAMS_MAX).map(removal).collect();
        let Some(last) = page.last() else { return ConsumerOp::Update(None) };
        self.removed_to.insert(consumer, slot_of(last.stream).saturating_add(1));
        ConsumerOp::Commit(page)
    }

    /// Returns the change that adds lost records to the row of an active consumer, if one is due. It has the new
    /// total, so replaying it is harmless.
    pub(super) fn next_count(&mut self, now_us: u64, installed: &Installations) -> Option<(ConsumerKey, ConsumerOp)> {
        self.losses.retain(|consumer, _| installed.get(*consumer).is_some());
        let is_due = |consumer: &ConsumerKey, losses: &mut Losses| {
            losses.due_us <= now_us
                && installed.state_of(*consumer) == Some(InstallState::Active)
                && !self.states.contains_key(consumer)
        };
        let (consumer, losses) = self.losses.extract_if(.., is_due).next()?;
        let mut installation = installed.get(consumer)?.clone();
        installation.deleted_records = installation.deleted_records.saturating_add(losses.deleted_records);
        installation.trimmed_records = installation.trimmed_records.saturating_add(losses.trimmed_records);
        Some((consumer, ConsumerOp::Update(Some(installation))))
    }
}

/// The maximum number of streams in one slice of a scan or removal.
pub(super) const SLICE_STREAMS_MAX: usize = StreamPosition::PER_COMMIT_MAX;
