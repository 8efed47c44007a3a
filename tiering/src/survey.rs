//! Finds out what the chunks of a group have at and after a record that a read has failed to get.

use model::Position;
use table::{CursorStep, Lookup, Row, Seek, SeekGoal};

use crate::chunk::Chunk;
use crate::chunk_index::ChunkIndex;
use crate::lookup::{ChunkSource, TierError, TierQuery, cached_block, read_block};

/// The result of a survey. Chunks whose index is unreadable count as empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// This row of this chunk covers the record. Its frames have not been read.
    Covered(Chunk, Row),
    /// No chunk has the record. The stream continues at this position, if any chunk has later records.
    Missing(Option<Position>),
}

/// Searches the chunks that cover the arrival time of a record, and the `distant_max` next nearest ones.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub(crate) async fn survey<S: ChunkSource + Sync>(
    source: &S,
    chunks: &ChunkIndex,
    query: TierQuery,
    distant_max: usize,
) -> Result<Coverage, TierError> {
    let mut next = None::<Position>;
    let mut without_records = None;
    let mut distant_count = 0;
    for (distance_s, chunk) in chunks.nearest(query.arrived_s) {
        distant_count += usize::from(distance_s > 0);
        if distant_count > distant_max {
            break;
        }
        let Some(row) = TierError::unless_lost(first_row(source, chunk, query).await)?.flatten() else { continue };
        if !row.covers(query.from_seq_num) {
            let start = Position { seq_num: row.key.first_seq_num, timestamp: row.first_timestamp };
            next = next.filter(|next| next.seq_num < start.seq_num).or(Some(start));
        } else if row.records_count > 0 {
            return Ok(Coverage::Covered(*chunk, row));
        } else {
            without_records.get_or_insert(Coverage::Covered(*chunk, row));
        }
    }
    Ok(without_records.unwrap_or(Coverage::Missing(next)))
}

/// Returns the first row of a chunk that ends after the first record of the query.
async fn first_row<S: ChunkSource + Sync>(
    source: &S,
    chunk: &Chunk,
    TierQuery { group, stream, from_seq_num, .. }: TierQuery,
) -> Result<Option<Row>, TierError> {
    let open = source.open(group, chunk).await?;
    let mut lookup = Lookup::new(Seek { group, stream, from_seq_num, goal: SeekGoal::Any }, [open.table.clone()]);
    let mut fetched = None;
    loop {
        match lookup.step(|at| cached_block(&fetched, at), |_| true, &mut u32::MAX.clone()) {
            CursorStep::NeedBlock(at) => fetched = Some((at, read_block(source, group, chunk, &open, at).await?)),
            CursorStep::Found(row) => return Ok(Some(row)),
            CursorStep::Paused | CursorStep::Done => return Ok(None),
        }
    }
}
