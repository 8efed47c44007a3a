//! Finds out what the chunks of a group have at and after a record that a read has failed to get.

use model::Position;
use table::Row;

use crate::chunk::{Chunk, ChunkId};
use crate::chunk_index::ChunkIndex;
use crate::lookup::{ChunkSource, RowReader, TierError, TierQuery};

/// The result of a survey.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// This row of this chunk covers the record. Its frames have not been read. The row is cut off where another
    /// chunk continues the stream.
    Covered(Chunk, Row),
    /// No chunk has the record. The stream continues at this position, if any chunk has later records.
    Missing(Option<Position>),
    /// The same, except that this chunk may have the record. Its table is missing or corrupt.
    Unreadable(ChunkId, Option<Position>),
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
    let mut with_records = None::<(Chunk, Row)>;
    let mut without_records = None;
    let mut unreadable = None;
    let mut distant_count = 0;
    let mut distance_s_max = u32::MAX;
    for (distance_s, chunk) in chunks.nearest(query.arrived_s) {
        distant_count += usize::from(distance_s > 0);
        if distant_count > distant_max || distance_s > distance_s_max {
            break;
        }
        let Some(found) = TierError::unless_lost(first_row(source, chunk, query).await)? else {
            unreadable.get_or_insert(chunk.id);
            continue;
        };
        let Some(row) = found else { continue };
        if !row.covers(query.from_seq_num) {
            let start = Position { seq_num: row.key.first_seq_num, timestamp: row.first_timestamp };
            next = next.filter(|next| next.seq_num < start.seq_num).or(Some(start));
        } else if row.records_count == 0 {
            without_records.get_or_insert((*chunk, row));
        } else if with_records.is_none() {
            with_records = Some((*chunk, row));
            // If the row is corrupt, a repair has uploaded its intact frames with times that this chunk covers.
            distance_s_max = distance_s.saturating_add(chunk.arrived_s.1.saturating_sub(chunk.arrived_s.0));
        }
    }
    let Some((chunk, mut row)) = with_records.or(without_records) else {
        return Ok(unreadable.map_or(Coverage::Missing(next), |chunk| Coverage::Unreadable(chunk, next)));
    };
    if let Some(next) = next.filter(|next| next.seq_num < row.end_seq_num) {
        row.end_seq_num = next.seq_num;
        row.last_timestamp = next.timestamp;
    }
    Ok(Coverage::Covered(chunk, row))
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
