//! Decides whether a Raft entry must still be applied after loading a checkpoint or installing a snapshot.
//!
//! Both are *fuzzy*: they are written while entries are being applied, so a stream's state may already reflect the
//! entry.

use model::planted_bugs::planted;
use model::{GroupId, StreamId};

use crate::shard::groups::group::Group;
use crate::shard::log::stage::StagedOp;
use crate::stream::op::ControlOp;
use crate::stream::table::generation_of;

impl Group {
    /// Returns true if an operation of entry `index` still has to be applied. Rows may be newer than the applied index,
    /// because checkpoints and snapshots are taken while entries are being applied.
    ///
    /// # Errors
    /// Fails if the operation is inconsistent with the current state.
    pub(crate) fn should_apply(&self, index: u64, op: &StagedOp) -> Result<bool, String> {
        let stream = match op {
            // The chunk list, the lineage and the configuration are exact at the applied index, and an origin changes
            // no state.
            StagedOp::Control(
                ControlOp::ChangeChunks { .. }
                | ControlOp::ChangeLineage(_)
                | ControlOp::Reconfigure(_)
                | ControlOp::Origin { .. },
                _,
            ) => {
                return Ok(true);
            }
            // Keyed rows converge if every change since the start of the checkpoint or snapshot is applied again.
            StagedOp::Control(ControlOp::ChangeRows(_) | ControlOp::DropRows { .. }, _) => return Ok(true),
            // The last key is exact at the applied index, and a tick can be applied again.
            StagedOp::Control(ControlOp::ChangeKeys(_), _) => return Ok(true),
            // A consumer is a keyed row too. Applying its positions skips the streams that reflect the entry.
            StagedOp::Control(ControlOp::ChangeConsumer(..), _) => return Ok(true),
            StagedOp::Batch(op, ..) => Some(op.stream),
            StagedOp::Control(op, _) => op.stream(),
        };
        match stream {
            Some(id) => self.should_apply_to_stream(index, id, op),
            None => Ok(self.id != GroupId::METADATA || index > self.basins_as_of),
        }
    }

    fn should_apply_to_stream(&self, index: u64, id: StreamId, op: &StagedOp) -> Result<bool, String> {
        let creates = matches!(op, StagedOp::Control(ControlOp::CreateStream { .. } | ControlOp::CreateBase(_), _));
        let streams = &self.applied.streams;
        // A stream of a deleted basin does not hold its slot, even if it has not been removed here yet.
        match streams.in_slot_of(id).filter(|stream| stream.id == id || !streams.is_purging(stream.basin)) {
            Some(stream) if stream.id == id => {
                let next = stream.tail.seq_num;
                let applies = planted!(index > stream.as_of, OldOperationsReplayed => true) && !creates;
                match op {
                    StagedOp::Batch(op, ..) if applies && op.first.seq_num != next => {
                        let name = &stream.name;
                        let first = op.first.seq_num;
                        Err(format!("stream `{name}` has a batch at sequence number {first}, but its tail is {next}"))
                    }
                    StagedOp::Batch(..) | StagedOp::Control(..) => Ok(applies),
                }
            }
            // A later stream has this name, and its row was written after this stream was deleted.
            None if self.is_superseded(id, op) => Ok(false),
            // The slot is free, or was given to a later stream before that stream's row was written.
            None if creates => Ok(true),
            Some(_) | None if planted!(index <= self.rows_as_of, DeletedStreamFailsReplay => false) => Ok(false),
            Some(_) | None => {
                Err(format!("Raft group {} has an operation on stream {}, which does not exist", self.id.0, id.0))
            }
        }
    }

    /// Returns true if `op` creates a stream whose name already belongs to a later stream.
    fn is_superseded(&self, id: StreamId, op: &StagedOp) -> bool {
        let StagedOp::Control(ControlOp::CreateStream { basin, name, .. }, _) = op else { return false };
        let holder = self.applied.streams.find(*basin, name);
        holder.is_some_and(|holder| generation_of(holder) > generation_of(id))
    }
}
