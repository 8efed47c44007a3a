//! The cursors of named consumers: issuing them, and committing them.
//!
//! A cursor names a group, a stream ID and a position. A forged one could move a consumer past records that it has not
//! seen, so each carries a MAC under the random key in its consumer's definition. Any node can check it, at any time.
//!
//! After a restore or a recovery, the same stream ID and position can denote other records. A cursor therefore has the
//! term of its group, and the group rejects it once its history has been rewound.

use std::collections::BTreeMap;
use std::time::Duration;

use api::subscription::{CommitResponse, Cursor, MAC_BYTES, bad_cursor};
use api::{ApiError, Code};
use coordinators::registry::Consumer;
use engine::event::{ConsumerAction, ConsumerReply, Op, Reply, StreamPosition};
use futures_util::future::join_all;
use model::{Failure, GroupId, StreamId, Unavailable};
use ring::hmac;
use tokio::time::timeout;

use super::Caller;
use crate::shard_client::unexpected_reply;

/// Issues and checks the cursors of one consumer.
pub struct CursorSigner {
    key: hmac::Key,
}

impl CursorSigner {
    /// Creates the signer of `consumer`.
    #[must_use]
    pub fn new(consumer: &Consumer) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, &consumer.cursor_key.0) }
    }

    /// Returns the cursor that commits all sequence numbers below `next_seq_num` in the stream of a turn.
    #[must_use]
    pub fn sign(&self, group: GroupId, stream: StreamId, term: u32, next_seq_num: u64) -> Cursor {
        let unsigned = Cursor { group, stream, next_seq_num, term, mac: [0; MAC_BYTES] };
        Cursor { mac: self.mac_of(&unsigned), ..unsigned }
    }

    /// Checks the cursor at `index` of a commit.
    fn check(&self, index: usize, cursor: &Cursor) -> Result<(), ApiError> {
        // The time of the comparison must not reveal how many bytes match.
        let pairs = self.mac_of(cursor).into_iter().zip(cursor.mac);
        if pairs.fold(0_u8, |difference, (left, right)| difference | (left ^ right)) != 0 {
            return Err(bad_cursor(index));
        }
        Ok(())
    }

    fn mac_of(&self, cursor: &Cursor) -> [u8; MAC_BYTES] {
        let tag = hmac::sign(&self.key, &cursor.signed_bytes());
        *tag.as_ref().first_chunk().expect("a tag of SHA-256 has 32 bytes")
    }
}

/// The position of a cursor, with the cursor's index in its commit.
#[derive(Clone, Copy)]
struct IndexedPosition {
    index: u32,
    position: StreamPosition,
    term: u32,
}

impl Caller<'_> {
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
        let mut by_group = BTreeMap::<GroupId, Vec<IndexedPosition>>::new();
        for (index, cursor) in (0..).zip(cursors) {
            let position = StreamPosition { stream: cursor.stream, seq_num: cursor.next_seq_num };
            by_group.entry(cursor.group).or_default().push(IndexedPosition { index, position, term: cursor.term });
        }
        let mut commits = Vec::new();
        for (group, positions) in &by_group {
            for chunk in positions.chunks(StreamPosition::PER_COMMIT_MAX) {
                commits.push(self.commit_in_group(consumer, *group, chunk));
            }
        }
        let mut deleted: Vec<u32> = Vec::new();
        // Every group gets its cursors even if another fails, so that one unavailable group does not stall the rest.
        for result in join_all(commits).await {
            deleted.extend(result?);
        }
        deleted.sort_unstable();
        Ok(CommitResponse { deleted })
    }

    /// Returns the indexes of the cursors whose streams have been deleted.
    async fn commit_in_group(
        &self,
        consumer: &Consumer,
        group: GroupId,
        chunk: &[IndexedPosition],
    ) -> Result<Vec<u32>, ApiError> {
        let positions = chunk.iter().map(|indexed| indexed.position).collect();
        let term = chunk.iter().map(|indexed| indexed.term).min().unwrap_or(0);
        let op = Op::consumer(group, ConsumerAction::Commit { consumer: consumer.key(), positions, term });
        let reply = timeout(COMMIT_TIME_MAX, self.shard_client().request_in_share(consumer.basin, group, op)).await;
        let failure: Failure = match reply.unwrap_or_else(|_| Err(Unavailable::LeaderUnreachable.into())) {
            Ok(Reply::Consumer(ConsumerReply::Committed { deleted })) => {
                return Ok(deleted.into_iter().filter_map(|at| chunk.get(at as usize)).map(|it| it.index).collect());
            }
            // Unless the consumer was deleted, the group has been restored, and is about to get the consumer again.
            Ok(Reply::Consumer(ConsumerReply::NotInstalled)) => {
                self.services.refresh_metadata(None).await?;
                self.services.consumer_groups(consumer)?;
                Unavailable::NotLeader.into()
            }
            Ok(reply) => unexpected_reply("a commit", &reply),
            Err(failure) => failure,
        };
        Err(match failure {
            Failure::Unavailable(_) | Failure::Redirect(_) => {
                let message = format!("cannot commit the cursors of group {}: {failure}; repeat the commit", group.0);
                ApiError::new(Code::Unavailable, message)
            }
            Failure::Rejected(_) | Failure::Corrupt(_) => failure.into(),
        })
    }
}

/// The time for which a commit waits for a group. After 3 s, the official clients would blame this node instead. A
/// slow group still completes the request, so that a repeated commit succeeds.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(2);
