//! Incremental fetch sessions (KIP-227), in which a request and its response list only the partitions that changed.
//!
//! A session belongs to one connection, so it needs no eviction and ends when the client disconnects. A client that
//! reconnects gets FETCH_SESSION_ID_NOT_FOUND, and sends a full request as it does after an eviction in Apache Kafka.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use model::kafka::{ErrorCode, TopicId};

use crate::time_slice::{extend_paced, pace};

/// A topic as a request names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TopicRef {
    Name(Rc<str>),
    Id(TopicId),
}

/// A topic and a partition number.
pub(super) type PartitionKey = (TopicRef, i32);

/// The parameters for fetching one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PartitionDemand {
    pub(super) offset: i64,
    pub(super) bytes_max: i32,
    /// The leader epoch that the client knows, or -1.
    pub(super) leader_epoch: i32,
}

/// The offsets that a response reports for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Watermarks {
    pub(super) log_start: u64,
    pub(super) last_stable: u64,
    pub(super) high: u64,
}

/// A partition of a request or of a session.
#[derive(Debug, Clone)]
pub(super) struct SessionPartition {
    pub(super) key: PartitionKey,
    pub(super) demand: PartitionDemand,
    /// The offsets in the last response for this partition, unless that was an error.
    reported: Option<Watermarks>,
    has_sent_records: bool,
}

/// The fields of a request that concern its session.
#[derive(Debug, Default)]
pub(super) struct SessionRequest {
    pub(super) id: i32,
    pub(super) epoch: i32,
    pub(super) uses_topic_ids: bool,
    pub(super) changed: Vec<(PartitionKey, PartitionDemand)>,
    pub(super) forgotten: BTreeSet<PartitionKey>,
}

/// The partitions of one fetch, in the order of their priority. It is the session itself, if there is one.
#[derive(Debug)]
pub(super) struct FetchSession {
    /// The ID for the response, which is 0 if the session is not kept.
    id: i32,
    next_epoch: i32,
    uses_topic_ids: bool,
    pub(super) partitions: Vec<SessionPartition>,
}

/// The session of one connection.
#[derive(Debug, Default)]
pub(super) struct SessionSlot {
    session: Option<FetchSession>,
    last_id: i32,
}

impl SessionSlot {
    /// Applies a request, and returns its partitions. The caller must return them with [`Self::finish`].
    ///
    /// `reserve` gets the number of partitions that the slot is going to hold, and returns false if they do not fit. A
    /// new session is then not created, and an existing one ends.
    ///
    /// # Errors
    /// The error for the whole response, if an incremental request does not continue the session.
    pub(super) async fn begin(
        &mut self,
        request: SessionRequest,
        reserve: impl FnOnce(usize) -> bool,
    ) -> Result<FetchSession, ErrorCode> {
        let SessionRequest { id, epoch, uses_topic_ids, changed, forgotten } = request;
        if epoch == INITIAL_EPOCH || epoch == FINAL_EPOCH {
            self.session.take_if(|session| epoch == INITIAL_EPOCH || session.id == id);
            let mut session = FetchSession { id: 0, next_epoch: 1, uses_topic_ids, partitions: Vec::new() };
            session.update(changed, &BTreeSet::new()).await;
            if epoch == INITIAL_EPOCH && reserve(session.partitions.len()) {
                self.last_id = successor(self.last_id);
                session.id = self.last_id;
            }
            return Ok(session);
        }
        let mut session = self.take_continued(id, epoch, uses_topic_ids)?;
        session.update(changed, &forgotten).await;
        session.next_epoch = successor(epoch);
        if session.partitions.is_empty() {
            session.id = 0;
        }
        if reserve(session.partitions.len()) { Ok(session) } else { Err(ErrorCode::FetchSessionIdNotFound) }
    }

    /// Keeps the session for the next request. Partitions that got records move to the end, so that all take turns.
    pub(super) fn finish(&mut self, mut session: FetchSession) {
        if session.id != 0 {
            session.partitions.sort_by_key(|partition| partition.has_sent_records);
            self.session = Some(session);
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.session.is_none()
    }

    fn take_continued(&mut self, id: i32, epoch: i32, uses_topic_ids: bool) -> Result<FetchSession, ErrorCode> {
        let session = self.session.as_ref().filter(|session| session.id == id);
        match session {
            Some(session) if session.next_epoch != epoch => Err(ErrorCode::InvalidFetchSessionEpoch),
            Some(session) if session.uses_topic_ids != uses_topic_ids => Err(ErrorCode::FetchSessionTopicIdError),
            Some(_) | None => self.session.take_if(|session| session.id == id).ok_or(ErrorCode::FetchSessionIdNotFound),
        }
    }
}

impl FetchSession {
    /// Returns the session ID for the response.
    pub(super) const fn id(&self) -> i32 {
        self.id
    }

    /// Changes, adds and removes partitions. If one is listed twice, it gets its first place and its last parameters.
    async fn update(&mut self, changed: Vec<(PartitionKey, PartitionDemand)>, forgotten: &BTreeSet<PartitionKey>) {
        let mut demands = BTreeMap::new();
        extend_paced(&mut demands, changed.iter().map(|(key, demand)| (key, *demand))).await;
        for partition in std::mem::take(&mut self.partitions) {
            pace().await;
            let demand = demands.remove(&partition.key).unwrap_or(partition.demand);
            if !forgotten.contains(&partition.key) {
                self.partitions.push(SessionPartition { demand, ..partition });
            }
        }
        for (key, _) in &changed {
            pace().await;
            if let Some(demand) = demands.remove(key).filter(|_| !forgotten.contains(key)) {
                let key = key.clone();
                self.partitions.push(SessionPartition { key, demand, reported: None, has_sent_records: false });
            }
        }
    }
}

impl SessionPartition {
    /// Records the outcome of a fetch, where `None` is an error. Returns whether the response must list the partition.
    pub(super) fn report(&mut self, watermarks: Option<Watermarks>, has_records: bool) -> bool {
        self.has_sent_records = has_records;
        let before = std::mem::replace(&mut self.reported, watermarks);
        has_records || watermarks.is_none() || before != watermarks
    }
}

/// Returns the next positive number.
const fn successor(number: i32) -> i32 {
    if number == i32::MAX { 1 } else { number + 1 }
}

/// The epoch of a full request that creates a session.
const INITIAL_EPOCH: i32 = 0;
/// The epoch of a full request that needs no session, and ends the one that it names.
const FINAL_EPOCH: i32 = -1;

#[cfg(test)]
mod tests {
    use super::*;

    fn key(partition: i32) -> PartitionKey {
        (TopicRef::Name("t".into()), partition)
    }

    fn request(id: i32, epoch: i32, changed: &[(i32, i64)]) -> SessionRequest {
        let demand = |offset| PartitionDemand { offset, bytes_max: 1, leader_epoch: -1 };
        let changed = changed.iter().map(|(partition, offset)| (key(*partition), demand(*offset))).collect();
        SessionRequest { id, epoch, changed, ..SessionRequest::default() }
    }

    fn begin(
        slot: &mut SessionSlot,
        request: SessionRequest,
        reserve: impl FnOnce(usize) -> bool,
    ) -> Result<FetchSession, ErrorCode> {
        tokio::runtime::LocalRuntime::new().unwrap().block_on(slot.begin(request, reserve))
    }

    /// Runs a fetch in which `with_records` get records. Returns the session ID, the partitions with their offsets, and
    /// the partitions in the response.
    fn fetch(
        slot: &mut SessionSlot,
        request: SessionRequest,
        with_records: &[i32],
    ) -> (i32, Vec<(i32, i64)>, Vec<i32>) {
        let mut session = begin(slot, request, |_| true).unwrap();
        let fetched = session.partitions.iter().map(|partition| (partition.key.1, partition.demand.offset)).collect();
        let listed = session.partitions.iter_mut().filter_map(|partition| {
            let number = partition.key.1;
            partition
                .report(Some(Watermarks { log_start: 0, last_stable: 9, high: 9 }), with_records.contains(&number))
                .then_some(number)
        });
        let listed = listed.collect();
        let id = session.id();
        slot.finish(session);
        (id, fetched, listed)
    }

    #[test]
    fn an_incremental_fetch_covers_the_whole_session_and_lists_only_changes() {
        let slot = &mut SessionSlot::default();
        let full = request(0, 0, &[(0, 1), (1, 0), (2, 0), (0, 5)]);
        assert_eq!(fetch(slot, full, &[0]), (1, vec![(0, 5), (1, 0), (2, 0)], vec![0, 1, 2]));
        let changes = SessionRequest { forgotten: [key(2)].into(), ..request(1, 1, &[(3, 0), (0, 6)]) };
        assert_eq!(fetch(slot, changes, &[1]), (1, vec![(1, 0), (0, 6), (3, 0)], vec![1, 3]));
        assert_eq!(fetch(slot, request(1, 2, &[]), &[]), (1, vec![(0, 6), (3, 0), (1, 0)], vec![]));
    }

    #[test]
    fn a_partition_is_listed_with_every_error_and_once_after_it() {
        let mut session = begin(&mut SessionSlot::default(), request(0, 0, &[(0, 0)]), |_| true).unwrap();
        let watermarks = Some(Watermarks { log_start: 0, last_stable: 9, high: 9 });
        let outcomes = [watermarks, watermarks, None, None, watermarks, watermarks];
        assert_eq!(
            outcomes.map(|outcome| session.partitions[0].report(outcome, false)),
            [true, false, true, true, true, false]
        );
    }

    #[test]
    fn a_request_that_does_not_continue_the_session_fails_and_leaves_it_intact() {
        let slot = &mut SessionSlot::default();
        fetch(slot, request(0, 0, &[(0, 0)]), &[]);
        let with_ids = SessionRequest { uses_topic_ids: true, ..request(1, 1, &[]) };
        let errors =
            [request(2, 1, &[]), request(1, 2, &[]), with_ids].map(|request| begin(slot, request, |_| true).err());
        let expected = [
            ErrorCode::FetchSessionIdNotFound,
            ErrorCode::InvalidFetchSessionEpoch,
            ErrorCode::FetchSessionTopicIdError,
        ];
        assert_eq!(errors, expected.map(Some));
        assert_eq!(fetch(slot, request(0, FINAL_EPOCH, &[(7, 0)]), &[]), (0, vec![(7, 0)], vec![7]));
        assert_eq!(fetch(slot, request(1, 1, &[]), &[]).0, 1);
        assert_eq!(fetch(slot, request(1, FINAL_EPOCH, &[]), &[]).0, 0);
        assert!(slot.is_empty());
    }

    #[test]
    fn a_session_that_does_not_fit_is_refused_or_ended() {
        let slot = &mut SessionSlot::default();
        assert_eq!(begin(slot, request(0, 0, &[(0, 0)]), |_| false).unwrap().id(), 0);
        let (id, ..) = fetch(slot, request(0, 0, &[(0, 0)]), &[]);
        let grown = begin(slot, request(id, 1, &[(1, 0)]), |count| count < 2);
        assert!(grown.err() == Some(ErrorCode::FetchSessionIdNotFound) && slot.is_empty());
    }
}
