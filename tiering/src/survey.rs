//! Finds out what the chunks of a group have at and after a record that a read has failed to get.

use model::Position;
use table::Row;

use crate::chunk::Chunk;
use crate::chunk_index::ChunkIndex;
use crate::lookup::{ChunkSource, RowReader, TierError, TierQuery};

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
    query: TierQuery,
) -> Result<Option<Row>, TierError> {
    let open = source.open(query.group, chunk).await?;
    RowReader::for_query(source, &open, query).next().await
}
