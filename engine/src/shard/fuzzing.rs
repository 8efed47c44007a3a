//! Entry points that let the fuzz targets reach the shard's private recovery parsers. Compiled only with the `fuzzing`
//! feature.

use model::{FeatureLevel, ShardId};

use crate::format::codec::Writer;
use crate::format::frame::FrameHeader;
use crate::shard::checkpoint::load::load;
use crate::shard::log::decode;
use crate::stream::checkpoint_row::put_row;
use crate::stream::op::BatchOp;

/// Decodes a checkpoint and re-encodes each of its rows. `expected` is the directory ID, shard and segment size.
///
/// # Errors
/// Fails if the checkpoint is corrupt or belongs to another shard.
pub fn checkpoint_rows(bytes: &[u8], expected: (u128, ShardId, u64)) -> Result<Vec<Vec<u8>>, String> {
    let loaded = load(bytes, expected).map_err(|error| error.to_string())?;
    let rows = loaded.streams.iter().map(|(_, _, stream)| {
        let mut w = Writer::new();
        put_row(&mut w, stream, FeatureLevel::LATEST);
        w.finish()
    });
    Ok(rows.collect())
}

/// Decodes a batch frame as replay does. Returns `None` if the header and payload are inconsistent.
#[must_use]
pub fn batch_op(frame: &FrameHeader, payload: &[u8], offset: usize) -> Option<BatchOp> {
    decode::batch_op(frame, payload, offset)
}
