//! The records of a partition that belong to aborted transactions, for the admin API.
//!
//! The S2 API returns these records like any other, and does not name their producer. This module reads the batches as
//! a `read_committed` fetch does, so that the console can mark them.

use api::admin::{AbortedQuery, AbortedRecords, SeqNumRange};
use api::{ApiError, Code};
use engine::call;
use engine::event::{ReadLimits, StreamStatus, Target, WholeFrames};
use engine::format::batch::BatchPayload;
use engine::read::committed::{AbortedLookup, BatchRole, LookupCall, LookupError, LookupStep, PageCache};
use model::StreamName;
use node::shard_client::AuthorizedClient;

use super::inspect::Inspector;

/// The maximum number of requests to the shard for one query. The response states where the search ended.
const STEPS_MAX: usize = 64;
/// The stored bytes that one request reads.
const READ_BYTES: u64 = 1 << 20;
/// The search ends after the read in which it has found this many ranges.
const RANGES_MAX: usize = 1_000;

/// Lists the aborted records of a stream in the range of `query`. The caller must have authorized a read.
///
/// # Errors
/// 404 if the stream does not exist, and the errors of a read.
pub async fn list_aborted(
    inspector: Inspector<'_>,
    stream: StreamName,
    query: AbortedQuery,
) -> Result<AbortedRecords, ApiError> {
    let Inspector { services, access, basin } = inspector;
    let target = services.router.target(basin, stream);
    let client = services.shard_client.authorized(access);
    let check_tail = call::CheckTail { target: target.clone(), create: None };
    let target = client.request_and_locate(check_tail).await?.1.redirect(target);
    let limits = ReadLimits { bytes: Some(READ_BYTES), batches: 1, whole_frames: true, ..ReadLimits::default() };
    let status = status_of(client, &target, query.seq_num).await?;
    let last_stable_offset = status.stable_seq_num;
    let target = Target { stream_id: Some(status.stream), ..target };
    let end = query.end_seq_num.min(last_stable_offset).min(status.aborted_end_seq_num);
    let mut next = query.seq_num.max(status.trim_point);
    let mut lookup = AbortedLookup::new((target.group, status.stream));
    let mut pages = PageCache::default();
    let mut ranges = Vec::new();
    for _ in 0..STEPS_MAX {
        if next >= end || ranges.len() >= RANGES_MAX {
            break;
        }
        let step = match lookup.next_step(next, &pages) {
            LookupStep::Read { end_seq_num } => LookupStep::Read { end_seq_num: end_seq_num.min(end) },
            step @ (LookupStep::ReadPage { .. } | LookupStep::Query) => step,
        };
        let LookupCall::Follow(follow) = step.call(target.clone(), next, limits) else {
            // A watch would run on this node, which may not have the stream.
            lookup.on_status(next, status_of(client, &target, next).await?).map_err(lookup_error)?;
            continue;
        };
        let read = client.request(follow).await?;
        if let LookupStep::Read { end_seq_num } = step {
            lookup.check_frames(&read.frames).map_err(lookup_error)?;
            add_aborted(&mut ranges, &lookup, &read.frames, end_seq_num);
            next = read.next_seq_num;
        } else {
            lookup.on_page(&read.frames, &mut pages).map_err(lookup_error)?;
        }
    }
    Ok(AbortedRecords { ranges, last_stable_offset, next_seq_num: (next < end).then_some(next) })
}

/// Adds the aborted batches that start before `end_seq_num`, and merges adjacent ones.
fn add_aborted(ranges: &mut Vec<SeqNumRange>, lookup: &AbortedLookup, frames: &WholeFrames, end_seq_num: u64) {
    for (header, payload) in frames.list.iter().filter(|(it, _)| it.is_kafka() && it.first_seq_num < end_seq_num) {
        let role = BatchPayload::parse(header, payload).map(|it| lookup.classify(&payload[it.records_offset..]));
        if !matches!(role, Ok(BatchRole::Aborted { .. })) {
            continue;
        }
        match ranges.last_mut() {
            Some(last) if last.end_seq_num == header.first_seq_num => last.end_seq_num = header.end_seq_num(),
            _ => ranges.push(SeqNumRange { seq_num: header.first_seq_num, end_seq_num: header.end_seq_num() }),
        }
    }
}

/// Returns the status of a stream, with the aborted ranges from `from_seq_num` on.
async fn status_of(client: AuthorizedClient<'_>, target: &Target, from_seq_num: u64) -> Result<StreamStatus, ApiError> {
    let query =
        call::QueryStatuses { group: target.group, streams: vec![target.clone()], aborted_from: Some(from_seq_num) };
    let mut statuses = client.request_leader(query).await?;
    Ok(statuses.pop().expect("the watch had one stream")?)
}

fn lookup_error(error: LookupError) -> ApiError {
    ApiError::new(Code::HotServer, format!("cannot look up the aborted transactions: {error}; retry"))
}
