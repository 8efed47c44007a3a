//! The cursors and member IDs of named consumers: issuing them, and the commits that bring them back.
//!
//! A cursor names a group, a stream ID and a position. A forged one could move a consumer past records that it has not
//! seen, so each carries a MAC under the random key in its consumer's definition. Any node can check it, at any time.
//!
//! After a restore or a recovery, the same stream ID and position can denote other records. A cursor therefore has the
//! term of its group, and the group rejects it once its history has been rewound.
//!
//! A member ID has a MAC too, which covers the principal. No other client can therefore end a member's session, or keep
//! a dead member alive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::subscription::{Commit, CommitResponse, Cursor, CursorList, EventFailure, MAC_BYTES, Report};
use api::{ApiError, Code};
use engine::call;
use engine::event::{
    Availability, ConsumerAction, ConsumerReply, FailedEvent, LongJob, MemberKey, MemberReport, ReturnedEvent,
    StreamPosition,
};
use futures_util::future::join_all;
use model::consumer::{EventOrigin, MemberId};
use model::{Failure, GroupId, Principal, Unavailable};
use registry::Consumer;
use ring::hmac;
use tokio::time::timeout;

use super::{Caller, Services};

/// Issues and checks the cursors and member IDs of one consumer.
pub struct CursorSigner {
    key: hmac::Key,
}

impl CursorSigner {
    /// Creates the signer of `consumer`.
    #[must_use]
    pub fn new(consumer: &Consumer) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, &consumer.cursor_key.0) }
    }

    /// Returns the cursor that commits `position`, for a turn that `group` has granted in `term`.
    #[must_use]
    pub fn sign(&self, group: GroupId, term: u32, position: StreamPosition, origin: EventOrigin) -> Cursor {
        let unsigned = Cursor { group, position, term, origin, mac: [0; MAC_BYTES] };
        Cursor { mac: self.mac_of(&unsigned.signed_bytes()), ..unsigned }
    }

    /// Returns the ID that a client of `principal` receives for a member: 16 hexadecimal digits, and 16 of a MAC.
    #[must_use]
    pub fn sign_member(&self, id: MemberId, principal: Option<&Principal>) -> String {
        // No cursor starts like this, because no group has such an ID.
        let signed = format!("member {id} {}", principal.map_or("", Principal::as_str));
        format!("{id}{:016x}", u128::from_be_bytes(self.mac_of(signed.as_bytes())) >> 64)
    }

    /// Returns the member for which [`Self::sign_member`] has returned `text`.
    ///
    /// # Errors
    /// 404 `member_not_found` if it was not issued for this consumer and principal.
    pub fn check_member(&self, text: &str, principal: Option<&Principal>) -> Result<MemberId, ApiError> {
        let id = text.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok()).map(MemberId);
        id.filter(|id| is_equal(self.sign_member(*id, principal).as_bytes(), text.as_bytes())).ok_or_else(|| {
            let reason = "the member ID was not issued for this consumer and principal; subscribe without one";
            ApiError::new(Code::MemberNotFound, reason)
        })
    }

    /// Checks the cursors of a commit. Only the member that has received an event may fail it or keep it.
    ///
    /// # Errors
    /// 422 `invalid` for the first cursor that is not valid.
    pub fn check_cursors(&self, commit: &Commit, member: Option<MemberId>) -> Result<(), ApiError> {
        for (list, index, cursor) in commit.all_cursors() {
            if !is_equal(&self.mac_of(&cursor.signed_bytes()), &cursor.mac) {
                return Err(list.bad_cursor(index));
            } else if list != CursorList::Cursors && Some(cursor.origin.member) != member {
                return Err(list.foreign_cursor(index));
            }
        }
        Ok(())
    }

    fn mac_of(&self, bytes: &[u8]) -> [u8; MAC_BYTES] {
        *hmac::sign(&self.key, bytes).as_ref().first_chunk().expect("a tag of SHA-256 has 32 bytes")
    }
}

/// Compares two MACs in a time that does not reveal how many bytes match.
fn is_equal(left: &[u8], right: &[u8]) -> bool {
    let difference = left.iter().zip(right).fold(0, |difference, (left, right)| difference | (left ^ right));
    left.len() == right.len() && difference == 0
}

/// A cursor, with its index in its commit.
#[derive(Clone, Copy)]
struct IndexedCursor<'a> {
    index: u32,
    cursor: &'a Cursor,
}

impl Services {
    /// Returns the group that receives the heartbeats of a member. The members spread over all data groups.
    #[must_use]
    pub fn home_of(&self, member: MemberId) -> GroupId {
        let count = self.router.data_groups().count() as u64;
        let index = usize::try_from(member.0 % count).expect("below the number of groups");
        self.router.data_groups().nth(index).expect("the index is in range")
    }

    /// Returns the groups that can relay a report instead of `home`, in two lists. The first has one group of each
    /// leader, because the groups of one node tend to fail together. The second has all others.
    fn relays_for(&self, home: GroupId) -> [Vec<GroupId>; 2] {
        let mut groups: Vec<_> = self.subscription_groups().into_iter().filter(|group| *group != home).collect();
        let before_count = groups.partition_point(|group| *group < home);
        groups.rotate_left(before_count);
        let mut leaders = BTreeSet::new();
        let has_new_leader = |group: &GroupId| {
            !group.is_class_group() && self.router.leaders().leader_of(*group).is_some_and(|node| leaders.insert(node))
        };
        groups.into_iter().partition::<Vec<_>, _>(has_new_leader).into()
    }
}

impl Caller<'_> {
    /// Shows that `member` is alive, and passes the progress in a commit on to its session. Without a member, the
    /// progress goes to the session of the last cursor. The cursors must have been checked.
    ///
    /// If the member's home group is unavailable, other groups relay the progress, and in the end all of them. The
    /// member therefore continues as long as any group has its session.
    ///
    /// # Errors
    /// 409 `session_expired` if `member` has no session. A client that reads slowly would otherwise learn that only
    /// after the events in its buffers, which other members have taken over.
    pub async fn send_heartbeat(
        &self,
        consumer: &Consumer,
        member: Option<MemberId>,
        commit: &Commit,
    ) -> Result<(), ApiError> {
        let Some(id) = member.or_else(|| commit.cursors.last().map(|it| it.origin.member)) else { return Ok(()) };
        let report = report_of(commit, id);
        let has_report = report.is_some();
        let key = MemberKey { consumer: consumer.key(), id };
        let heartbeat = ConsumerAction::Heartbeat { member: key, is_own: member.is_some(), report };
        let home = self.services.home_of(id);
        let send = |group| self.notify(consumer, group, heartbeat.clone());
        match send(home).await {
            Some(Some(ConsumerReply::Detached)) if member.is_some() => {
                return Err(ApiError::new(Code::SessionExpired, NO_SESSION));
            }
            None if has_report => {
                for relays in self.services.relays_for(home) {
                    // A group that has passed the report on replies without a value.
                    if join_all(relays.into_iter().map(send)).await.contains(&Some(None)) {
                        break;
                    }
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    /// Takes all streams from a member. A group that misses this treats the member as lost.
    pub async fn leave(&self, consumer: &Consumer, id: MemberId) {
        let leave = ConsumerAction::Leave(MemberKey { consumer: consumer.key(), id });
        let groups = self.services.subscription_groups();
        join_all(groups.into_iter().map(|group| self.notify(consumer, group, leave.clone()))).await;
    }

    /// Sends a request that needs no quorum. Returns `None` if it fails or is late.
    async fn notify(
        &self,
        consumer: &Consumer,
        group: GroupId,
        action: ConsumerAction,
    ) -> Option<Option<ConsumerReply>> {
        let sent = self.shard_client().request_in_share(consumer.basin, group, call::ConsumerCall { group, action });
        timeout(NOTICE_TIME_MAX, sent).await.ok()?.ok()
    }

    /// Reports the failures of a member to their groups. Returns the groups that have not confirmed them.
    async fn report_failures(&self, consumer: &Consumer, failures: &[EventFailure]) -> BTreeMap<GroupId, ApiError> {
        let mut by_kind = BTreeMap::<(GroupId, bool), Vec<&EventFailure>>::new();
        failures.iter().for_each(|it| by_kind.entry((it.cursor.group, it.is_unstarted)).or_default().push(it));
        let chunks = by_kind.values().flat_map(|failures| failures.chunks(StreamPosition::PER_COMMIT_MAX));
        let results = join_all(chunks.map(|chunk| self.fail_in_group(consumer, chunk))).await;
        results.into_iter().filter_map(Result::err).collect()
    }

    /// Reports some failures, or some returned events, of one member in one group.
    async fn fail_in_group(&self, consumer: &Consumer, chunk: &[&EventFailure]) -> Result<(), (GroupId, ApiError)> {
        let Cursor { group, origin, .. } = chunk[0].cursor;
        let member = MemberKey { consumer: consumer.key(), id: origin.member };
        let action = if chunk[0].is_unstarted {
            let event_of =
                |it: &&EventFailure| ReturnedEvent::new(it.cursor.position, it.cursor.term, &it.cursor.origin);
            ConsumerAction::Return { member, events: chunk.iter().map(event_of).collect() }
        } else {
            let term = chunk.iter().map(|failure| failure.cursor.term).min().unwrap_or(0);
            ConsumerAction::Fail { member, events: chunk.iter().copied().map(failed_event).collect(), term }
        };
        let sent = self.shard_client().request_in_share(consumer.basin, group, call::ConsumerCall { group, action });
        let reply =
            timeout(FAILURES_TIME_MAX, sent).await.unwrap_or_else(|_| Err(Unavailable::LeaderUnreachable.into()));
        reply.map(drop).map_err(|failure| (group, commit_error(failure)))
    }

    /// Reports the failures of a commit, and then commits its cursors, so that these cannot skip a failed event. The
    /// cursors must have been checked, and the caller must have the permission to consume `consumer`.
    ///
    /// # Errors
    /// 422 `invalid` if a cursor predates a restore or a recovery of its group; other groups may have committed.
    /// 404 `consumer_not_found`.
    /// 503 `unavailable` if a group fails or does not respond in time; the others have committed their cursors.
    pub async fn commit_cursors(&self, consumer: &Consumer, commit: &Commit) -> Result<CommitResponse, ApiError> {
        let mut unconfirmed = self.report_failures(consumer, &commit.failures).await;
        let mut by_group = BTreeMap::<GroupId, Vec<IndexedCursor<'_>>>::new();
        for (index, cursor) in (0..).zip(&commit.cursors).filter(|(_, it)| !unconfirmed.contains_key(&it.group)) {
            by_group.entry(cursor.group).or_default().push(IndexedCursor { index, cursor });
        }
        let mut commits = Vec::new();
        for (group, cursors) in &by_group {
            for chunk in cursors.chunks(StreamPosition::PER_COMMIT_MAX) {
                commits.push(self.commit_in_group(consumer, *group, chunk));
            }
        }
        let mut response = CommitResponse::default();
        // Every group gets its cursors even if another fails, so that one unavailable group does not stall the rest.
        for result in join_all(commits).await {
            let CommitResponse { deleted, stale, refused } = result?;
            response.deleted.extend(deleted);
            response.stale.extend(stale);
            response.refused.extend(refused);
        }
        response.deleted.sort_unstable();
        response.stale.sort_unstable();
        response.refused.sort_unstable();
        unconfirmed.pop_first().map_or(Ok(response), |(_, error)| Err(error))
    }

    async fn commit_in_group(
        &self,
        consumer: &Consumer,
        group: GroupId,
        chunk: &[IndexedCursor<'_>],
    ) -> Result<CommitResponse, ApiError> {
        let positions = chunk.iter().map(|indexed| indexed.cursor.position).collect();
        let term = chunk.iter().map(|indexed| indexed.cursor.term).min().unwrap_or(0);
        let commit = call::CommitPositions { group, consumer: consumer.key(), positions, term };
        let reply = timeout(COMMIT_TIME_MAX, self.shard_client().request_in_share(consumer.basin, group, commit)).await;
        let failure: Failure = match reply.unwrap_or_else(|_| Err(Unavailable::LeaderUnreachable.into())) {
            Ok(Some(call::Committed { deleted, stale, refused })) => {
                let in_commit = |in_chunk: Vec<u32>| {
                    in_chunk.into_iter().filter_map(|at| chunk.get(at as usize)).map(|it| it.index).collect()
                };
                return Ok(CommitResponse {
                    deleted: in_commit(deleted),
                    stale: in_commit(stale),
                    refused: in_commit(refused),
                });
            }
            // Unless the consumer was deleted, the group has been restored, and is about to get the consumer again.
            Ok(None) => {
                self.services.refresh_metadata(None).await?;
                self.services.consumer_groups(consumer)?;
                Unavailable::NotLeader.into()
            }
            Err(failure) => failure,
        };
        Err(commit_error(failure))
    }
}

/// Returns the progress that a commit shows for one session of a member, if it shows any.
fn report_of(commit: &Commit, member: MemberId) -> Option<MemberReport> {
    let cursors = commit.cursors.iter().chain(commit.failures.iter().map(|failure| &failure.cursor));
    let origins = cursors.map(|cursor| &cursor.origin).filter(|origin| origin.member == member);
    let mut report = match &commit.report {
        Some(report) => {
            let long_job = |(cursor, weight): &(Cursor, u64)| LongJob {
                group: cursor.group,
                end: cursor.position,
                weight: *weight,
            };
            let long_jobs = report.long_jobs.iter().map(long_job).collect();
            let availability = match report {
                Report { is_stopping: true, .. } => Availability::Stopping,
                Report { is_busy: true, .. } => Availability::Busy,
                Report { .. } => Availability::Ready,
            };
            MemberReport {
                finished: Some(report.finished),
                long_jobs,
                availability,
                ..MemberReport::new(report.session)
            }
        }
        None => MemberReport::new(origins.clone().map(|origin| origin.session).max()?),
    };
    origins.for_each(|origin| report.add_event(origin));
    Some(report)
}

fn failed_event(failure: &EventFailure) -> FailedEvent {
    FailedEvent {
        end: failure.cursor.position,
        start_seq_num: failure.cursor.origin.start_seq_num,
        attempt: failure.cursor.origin.attempt,
        delay_ms: failure.delay_ms,
        reason: failure.reason.clone(),
    }
}

fn commit_error(failure: Failure) -> ApiError {
    match failure {
        Failure::Unavailable(Unavailable::Halted(_)) | Failure::Rejected(_) | Failure::Corrupt(_) => failure.into(),
        Failure::Unavailable(_) | Failure::Redirect(_) => {
            let message = format!("cannot commit the cursors of some streams: {failure}; repeat the commit");
            ApiError::new(Code::Unavailable, message)
        }
    }
}

const NO_SESSION: &str = "the member's session has ended; the cursors are committed, so drop the buffered events, and \
                          subscribe again";
/// The time for which a commit waits for a group to accept failures, before it sends the cursors.
const FAILURES_TIME_MAX: Duration = Duration::from_millis(500);
/// The time for which a commit waits for a group. After 3 s, the official clients would blame this node instead. A
/// slow group still completes the request, so that a repeated commit succeeds.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(2);
/// The time for which a commit waits for a heartbeat or a departure. The requests continue afterwards.
const NOTICE_TIME_MAX: Duration = Duration::from_millis(400);

#[cfg(test)]
mod tests {
    use model::StreamId;

    use super::*;

    /// During a rolling upgrade, a node checks what a node of another version has issued.
    #[test]
    fn cursors_and_member_ids_are_those_of_protocol_13() {
        let signer = CursorSigner { key: hmac::Key::new(hmac::HMAC_SHA256, &[7; 32]) };
        let position = StreamPosition { stream: StreamId(2), seq_num: 3, generation: 4, since_s: 5 };
        let origin =
            EventOrigin { member: MemberId(7), session: 8, offset: 9, start_seq_num: 10, attempt: 11, is_probe: true };
        let cursor = signer.sign(GroupId(1), 6, position, origin);
        let recorded = "00000001000000000000000200000000000000030000000400000005000000060000000000000007000000\
                        00000000080000000000000009000000000000000a0000000b0110524b2a6dd9c82835aeef990c5baa65";
        assert_eq!(cursor.encode().map(|byte| format!("{byte:02x}")).concat(), recorded);
        assert_eq!(Cursor::decode(&cursor.encode()), Some(cursor));
        assert_eq!(
            signer.sign_member(MemberId(7), Some(&"alice".parse().unwrap())),
            "00000000000000078182741943b58474"
        );
    }
}
