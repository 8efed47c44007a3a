//! Scatter-gather reads of a stream that has a few records in each of many chunks
//! (docs/contributors/design/tier.md#reads).
//!
//! The shard's index has the arrival time of each row, which selects its chunks. A read searches all of those at once,
//! puts the runs of frames that it finds in order, and downloads them at once. Only the first run can fail a read. Any
//! other failure or a long delay shortens the result, and the next read starts there.

use std::future::{Future, ready};
use std::pin::pin;

use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesOrdered;
use model::Holder;
use table::Row;

use crate::chunk::Chunk;
use crate::chunk_index::ChunkIndex;
use crate::lookup::{ChunkSource, FrameLocation, TierError, TierQuery, find_run};

/// A read from the tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TierRead {
    /// The first record, and the limits of the result.
    pub query: TierQuery,
    /// The client towards whose share of the concurrent downloads the read counts.
    pub holder: Holder,
    /// The records that the reader needs afterwards.
    pub pattern: ReadPattern,
}

/// The order in which a reader goes through the tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadPattern {
    /// It follows one stream, so the read continues into later chunks.
    Stream {
        /// The arrival times of the wanted records in seconds since the Unix epoch. If there are none, the read stays
        /// in the chunk of its first record.
        arrivals_s: Vec<u32>,
        /// The sequence number after those records. No later chunk is used from this number on.
        end_seq_num: u64,
    },
    /// It reads many streams in the order of their IDs, so the read stays in one chunk
    /// (docs/contributors/design/tier.md#reads).
    Sweep,
}

impl From<TierQuery> for TierRead {
    /// Returns a read of one chunk for the server itself.
    fn from(query: TierQuery) -> Self {
        let pattern = ReadPattern::Stream { arrivals_s: Vec::new(), end_seq_num: query.from_seq_num };
        Self { query, holder: Holder::ANONYMOUS, pattern }
    }
}

impl TierRead {
    /// Returns the chunks in which the read may continue, oldest first.
    pub(crate) fn candidates(&self, chunks: &ChunkIndex) -> Vec<Chunk> {
        let ReadPattern::Stream { arrivals_s, .. } = &self.pattern else { return Vec::new() };
        let mut candidates = chunks.covering(arrivals_s);
        candidates.sort_by_key(|chunk| chunk.arrived_s);
        candidates.truncate(CANDIDATES_MAX);
        candidates
    }

    /// Returns true if the read wants the records after `run`, and those are in another chunk.
    const fn continues_after(&self, run: &FrameLocation) -> bool {
        match self.pattern {
            ReadPattern::Stream { end_seq_num, .. } => !run.is_cut && run.numbers.end < end_seq_num,
            ReadPattern::Sweep => false,
        }
    }
}

/// Returns the run that `first` locates, followed by the runs of `candidates` that continue it. `grace` is first polled
/// when that run is known, and ends the other searches.
pub(crate) async fn locate_runs<S: ChunkSource + Sync>(
    source: &S,
    read: &TierRead,
    first: impl Future<Output = Result<FrameLocation, TierError>>,
    candidates: &[Chunk],
    grace: impl Future<Output = ()>,
) -> Result<Vec<FrameLocation>, TierError> {
    // A row without records may stand for lost ones that another chunk has.
    let has_records = |row: &Row| row.records_count > 0;
    let searches: FuturesOrdered<_> =
        candidates.iter().map(|chunk| find_run(source, chunk, read.query, has_records)).collect();
    let mut found = Vec::new();
    let searches = searches.for_each(|result| {
        found.extend(result.ok().flatten());
        ready(())
    });
    let first = match select(pin!(first), pin!(searches)).await {
        Either::Left((first, searches)) => {
            let first = first?;
            if read.continues_after(&first) {
                select(searches, pin!(grace)).await;
            }
            first
        }
        Either::Right(((), first)) => first.await?,
    };
    Ok(chain(read, first, found))
}

/// Appends to `first` the runs that continue it, within the limits of the read. Runs overlap if two leaders have
/// uploaded the same records.
fn chain(read: &TierRead, first: FrameLocation, mut others: Vec<FrameLocation>) -> Vec<FrameLocation> {
    let mut bytes = first.bytes();
    let mut frames_count = 0;
    let mut runs = vec![first];
    while let Some(last) = runs.last().filter(|last| read.continues_after(last))
        && let Some(at) = others.iter().position(|run| run.numbers.contains(&last.numbers.end))
    {
        let run = others.remove(at);
        bytes += run.bytes();
        frames_count += run.frames_count;
        if bytes > read.query.bytes_max.into() || frames_count > LATER_FRAMES_MAX {
            break;
        }
        runs.push(run);
    }
    runs
}

/// Runs `downloads` concurrently. Returns their results up to the first failure, unless that is the first result.
/// `grace` is first polled after that result, and ends the other downloads.
pub(crate) async fn gather<T>(
    downloads: Vec<impl Future<Output = Result<T, TierError>>>,
    grace: impl Future<Output = ()>,
) -> Result<Vec<T>, TierError> {
    let mut downloads: FuturesOrdered<_> = downloads.into_iter().collect();
    let mut results = Vec::from_iter(downloads.next().await.transpose()?);
    let mut others = pin!(downloads.take_until(grace));
    while let Some(Ok(frames)) = others.next().await {
        results.push(frames);
    }
    Ok(results)
}

/// The most chunks that one read searches concurrently.
const CANDIDATES_MAX: usize = 64;
/// The most frames in the runs after the first. The shard scans all frames of a read in one step.
const LATER_FRAMES_MAX: u64 = 1000;
