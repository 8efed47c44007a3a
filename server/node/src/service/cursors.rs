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

use std::collections::BTreeMap;
use std::time::Duration;

use api::subscription::{CommitResponse, Cursor, MAC_BYTES, bad_cursor};
use api::{ApiError, Code};
use engine::call;
use engine::event::{ConsumerAction, ConsumerReply, MemberKey, StreamPosition};
use futures_util::future::join_all;
use model::consumer::MemberId;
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
    pub fn sign(&self, group: GroupId, term: u32, position: StreamPosition) -> Cursor {
        let unsigned = Cursor { group, position, term, mac: [0; MAC_BYTES] };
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

    /// Checks the cursor at `index` of a commit.
    fn check(&self, index: usize, cursor: &Cursor) -> Result<(), ApiError> {
        if is_equal(&self.mac_of(&cursor.signed_bytes()), &cursor.mac) { Ok(()) } else { Err(bad_cursor(index)) }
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
}

impl Caller<'_> {
    /// Notifies the groups that a member is alive and is committing `cursors`. An unavailable group is ignored, because
    /// the next commit repeats this, and a new leader restarts its timeouts.
    ///
    /// # Errors
    /// 409 `session_expired` if the member has no session. A client that reads slowly would otherwise learn that only
    /// after the events in its buffers, which other members have taken over.
    pub async fn send_heartbeat(&self, member: MemberKey, cursors: &[Cursor]) -> Result<(), ApiError> {
        let send = |group, action| {
            self.shard_client().request_in_share(member.consumer.basin, group, call::ConsumerCall { group, action })
        };
        let macs = cursors.iter().map(|cursor| (u128::from_be_bytes(cursor.mac) >> 64) as u64);
        let heartbeat = ConsumerAction::Heartbeat { member, cursors_hash: macs.reduce(u64::wrapping_add) };
        let home = self.services.home_of(member.id);
        let reply = timeout(HEARTBEAT_TIME_MAX, send(home, heartbeat)).await;
        if matches!(reply, Ok(Ok(Some(ConsumerReply::ProgressDue)))) {
            let others = self.services.subscription_groups().into_iter().filter(|group| *group != home);
            let announced = join_all(others.map(|group| send(group, ConsumerAction::Progress(member))));
            let _ = timeout(HEARTBEAT_TIME_MAX, announced).await;
        } else if matches!(reply, Ok(Ok(Some(ConsumerReply::Detached)))) {
            return Err(ApiError::new(Code::SessionExpired, "the member's session has ended; subscribe again"));
        }
        Ok(())
    }

    /// Commits cursors of `consumer` in all of their groups. The caller must have the permission to consume it.
    ///
    /// # Errors
    /// 422 `invalid` if a cursor was not issued for the consumer; nothing is committed then.
    /// 422 `invalid` if a cursor predates a restore or a recovery of its group; other groups may have committed.
    /// 404 `consumer_not_found`.
    /// 503 `unavailable` if a group fails or does not respond in time; the others have committed their cursors.
    pub async fn commit_cursors(&self, consumer: &Consumer, cursors: &[Cursor]) -> Result<CommitResponse, ApiError> {
        let signer = CursorSigner::new(consumer);
        cursors.iter().enumerate().try_for_each(|(index, cursor)| signer.check(index, cursor))?;
        let mut by_group = BTreeMap::<GroupId, Vec<IndexedCursor<'_>>>::new();
        for (index, cursor) in (0..).zip(cursors) {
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
            let CommitResponse { deleted, stale } = result?;
            response.deleted.extend(deleted);
            response.stale.extend(stale);
        }
        response.deleted.sort_unstable();
        response.stale.sort_unstable();
        Ok(response)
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
            Ok(Some(call::Committed { deleted, stale })) => {
                let in_commit = |in_chunk: Vec<u32>| {
                    in_chunk.into_iter().filter_map(|at| chunk.get(at as usize)).map(|it| it.index).collect()
                };
                return Ok(CommitResponse { deleted: in_commit(deleted), stale: in_commit(stale) });
            }
            // Unless the consumer was deleted, the group has been restored, and is about to get the consumer again.
            Ok(None) => {
                self.services.refresh_metadata(None).await?;
                self.services.consumer_groups(consumer)?;
                Unavailable::NotLeader.into()
            }
            Err(failure) => failure,
        };
        Err(match failure {
            Failure::Unavailable(_) | Failure::Redirect(_) => {
                let message = format!("cannot commit the cursors of some streams: {failure}; repeat the commit");
                ApiError::new(Code::Unavailable, message)
            }
            Failure::Rejected(_) | Failure::Corrupt(_) => failure.into(),
        })
    }
}

/// The time for which a commit waits for a group. After 3 s, the official clients would blame this node instead. A
/// slow group still completes the request, so that a repeated commit succeeds.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(2);
/// The time for which a commit waits for each of the two steps of its heartbeat. The requests continue afterwards.
const HEARTBEAT_TIME_MAX: Duration = Duration::from_millis(500);
