//! Serves the requests of a backup (`crate::shard::backup`).
//!
//! The shard keeps no state between these requests and pins nothing for them. They take the path of any other read, so
//! only a leader serves them, and its reply waits for a ReadIndex round.

use model::{Failure, Rejected, Unavailable};

use crate::event::{BackupMessage, Reply, ReplyTo};
use crate::format::catalog;
use crate::format::peer::{RecordRange, SnapshotCursor, SnapshotMessage};
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;
use crate::shard::raft::snapshot::response::RequestKind;
use crate::shard::read::reply::busy_reply;

impl Dispatcher {
    pub(crate) fn serve_backup(&mut self, step: &mut Step<'_>, to: ReplyTo, request: BackupMessage) {
        let Some(slot) = step.groups.slot(request.group) else {
            return step.effects.reply(to, invalid_reply("the backup request names a Raft group that does not exist"));
        };
        let reply = match request.message {
            _ if step.cx.is_draining => Reply::Failed(Unavailable::Draining.into()),
            _ if !step.groups[slot].is_exact() => busy_reply(),
            SnapshotMessage::FetchRows(from) => self
                .backup_page(step, slot, from)
                .unwrap_or_else(|| invalid_reply("the backup request has an invalid cursor")),
            SnapshotMessage::FetchRanges(ranges) if ranges.iter().all(|range| range.from < range.end) => {
                if self.replicator.begin_backup_response(step.groups, step.now, to, slot, RequestKind::Ranges, ranges) {
                    return;
                }
                busy_reply()
            }
            SnapshotMessage::FetchRecords(stream, from) => {
                let ranges = vec![RecordRange { stream, from, end: u64::MAX }];
                if self.replicator.begin_backup_response(step.groups, step.now, to, slot, RequestKind::Records, ranges)
                {
                    return;
                }
                busy_reply()
            }
            SnapshotMessage::FetchRanges(_)
            | SnapshotMessage::Rows { .. }
            | SnapshotMessage::Records(..)
            | SnapshotMessage::Ranges { .. } => invalid_reply("the message is not a valid backup request"),
        };
        step.effects.reply(to, reply);
    }

    fn backup_page(&mut self, step: &mut Step<'_>, slot: GroupSlot, from: SnapshotCursor) -> Option<Reply> {
        let (rows, next) = self.checkpointer.encode_rows_from(step.cx, step.groups, slot, &from)?;
        let group = step.groups[slot].id;
        let applied_index = step.groups[slot].applied_index;
        // The command of an earlier version rejects a page with a level that it lacks.
        let deployment = step.cx.config.deployment(step.groups[slot].feature_level(step.cx));
        let pieces = catalog::wrap(&rows, deployment, group, applied_index);
        let message = SnapshotMessage::Rows { from, next, applied_index, pieces };
        Some(Reply::Backup(Box::new(BackupMessage { group, message, frames: Vec::new() })))
    }
}

fn invalid_reply(reason: &str) -> Reply {
    Reply::Failed(Failure::Rejected(Rejected::Invalid(reason.to_owned())))
}
