//! Read handlers: check tail, unary reads and the start of read sessions (docs/reference/s2-compatibility.md).

use std::rc::Rc;
use std::time::Duration;

use api::compression::Compressor;
use api::negotiate::{self, ReadKind};
use api::query::{self, ReadQuery};
use api::sse::EventId;
use api::{ApiError, json};
use bytes::{Bytes, BytesMut};
use engine::event::{BasinInfo, Follow, Op, Read, ReadBatch, ReadLimits, ReadReply, ReadStart, Reply, Target};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use model::stored::tail_field;
use model::{Failure, Position, Rejected, ShardId, StreamName, Unavailable};
use tokio::time::Instant;

use super::Front;
use super::answer::{self, Answer, header};
use super::append::{S2_FORMAT, stream_config_header};
use super::cursor::{BATCH_BYTES_MAX, Cursor, READ_BATCHES, READ_BYTES_MAX, Wait, reply_bytes};
use super::ledger::{Charge, Party, Purpose};
use super::payload::Kind;
use super::read_session::{ReadSession, Wire};
use super::session::Place;
use super::watch::Connection;
use crate::access::Access;
use crate::encryption::{self, Sealer};
use crate::meters::Meter;
use crate::phase::Phase;
use crate::resource::Caller;
use crate::route;
use crate::router::{not_deleting, stream_spec};
use crate::store::unexpected;

/// Handles GET `/streams/{stream}/records/tail`.
///
/// # Errors
/// The check-tail errors of the S2 API.
pub(crate) async fn check_tail(caller: Caller<'_>, basin: &BasinInfo, stream: StreamName) -> Result<Answer, ApiError> {
    let tail = caller.check_tail(basin, stream).await?;
    Ok(answer::json(StatusCode::OK, json::tail_response(tail)))
}

/// A read whose start position has been resolved.
pub(crate) struct Opened {
    shard: ShardId,
    target: Target,
    query: ReadQuery,
    limits: ReadLimits,
    /// Set if the stream is encrypted.
    sealer: Option<Sealer>,
    /// The memory reserved for the first reply, and that reply.
    first: (Charge, ReadReply),
}

/// Handles GET `/streams/{stream}/records`. Returns the metrics row and the response.
///
/// # Errors
/// The read errors of the S2 API. Once a session is open, its errors are sent in the response body.
pub(crate) async fn read(
    front: &Rc<Front>,
    connection: &Rc<Connection>,
    parts: &Parts,
    basin: &BasinInfo,
    stream: StreamName,
    access: &Access,
) -> Result<(usize, Answer), ApiError> {
    let headers = &parts.headers;
    let caller = Caller { back: &front.back, access };
    // Parsed lazily, because `s2-format` applies only to JSON.
    let format = || negotiate::format(header(headers, &S2_FORMAT));
    let query = ReadQuery::parse(parts.uri.query().unwrap_or_default())?;
    let kind = negotiate::read_kind(header(headers, http::header::CONTENT_TYPE), header(headers, http::header::ACCEPT));
    let party = connection.party(access, Some(basin.id));
    let (wire, content_type, query) = match kind {
        ReadKind::Unary(wire) => {
            let format = format()?;
            let opened = open(caller, headers, basin, stream, query.unary(), (&party, Purpose::Reads)).await?;
            front.back.meters.basin((basin.id, &basin.name), Meter::READ_UNARY, 1);
            let answer = unary(caller, opened, wire, format).await?;
            // Check the token again, because the read may have waited for up to a minute.
            access.check()?;
            return Ok((7, answer));
        }
        ReadKind::S2s => {
            let compression = negotiate::session_compression(header(headers, http::header::ACCEPT_ENCODING));
            (Wire::S2s(compression, Compressor::new(compression)), "s2s/proto", query)
        }
        ReadKind::Sse => {
            let format = format()?;
            let resumed = header(headers, "last-event-id").map(EventId::parse).transpose()?;
            let query = resumed.map_or(query, |id| id.resume(query));
            (Wire::Sse(format, resumed.unwrap_or_default()), "text/event-stream", query)
        }
    };
    let place = front.sessions.enter(&front.watch, connection)?.guarded(access);
    let place = place.seated(front.limits.seat_for(access.token_id(), &basin.name, &stream)?);
    let opened = open(caller, headers, basin, stream, query, (&party, Purpose::Sessions)).await?;
    let session = session((front, access), connection, basin, (place, opened), wire);
    Ok((route::READ_SESSION_ROW, answer::streaming(content_type, Kind::Read(Box::new(session)))))
}

/// Creates the session for an opened read.
pub(crate) fn session(
    (front, access): (&Rc<Front>, &Access),
    connection: &Connection,
    basin: &BasinInfo,
    (place, opened): (Place, Opened),
    wire: Wire,
) -> ReadSession {
    let wait = match opened.query.wait_secs {
        Some(secs) if secs > 0 => Wait::For(Duration::from_secs(secs.into())),
        // A read without limits and without `wait` follows indefinitely. With `wait=0` it ends at the tail.
        None if opened.query.may_follow() => Wait::Forever,
        Some(_) | None => Wait::Never,
    };
    let basin = (basin.id, basin.name.clone());
    let place_at = (opened.shard, opened.target);
    let limits = (opened.limits, wait);
    let party = Rc::clone(opened.first.0.party());
    let cursor = Cursor::new(
        (&front.back.store, access),
        &party,
        place_at,
        limits,
        opened.first,
        front.catch_up_rate.clone(),
        connection.id(),
    );
    ReadSession::new(front, basin, place, cursor, opened.sealer, wire)
}

/// Resolves the start position and fetches the first reply. If this succeeds, the response is 200.
///
/// # Errors
/// The read errors of the S2 API.
pub(crate) async fn open(
    caller: Caller<'_>,
    headers: &HeaderMap,
    basin: &BasinInfo,
    stream: StreamName,
    query: ReadQuery,
    (party, purpose): (&Rc<Party>, Purpose),
) -> Result<Opened, ApiError> {
    encryption::check_header(headers)?;
    let config = stream_config_header(headers)?;
    not_deleting(basin)?;
    let create = basin.config.create_stream_on_read.then(|| stream_spec(basin, &config));
    let (shard, target) = caller.back.router.target(basin, stream);
    // A session begins with one batch if memory is short or reads are throttled.
    let reads_ahead = purpose == Purpose::Sessions && !caller.back.store.is_throttled();
    let ahead = if reads_ahead { party.charge_spare(purpose, READ_BYTES_MAX) } else { None };
    let (charge, batches) = match ahead {
        Some(charge) => (charge, READ_BATCHES),
        None => (party.charge_soon(purpose, BATCH_BYTES_MAX).await?, 1),
    };
    let limits = ReadLimits { count: query.count, bytes: query.bytes, until: query.until, batches, by_age: false };
    let start = match query.start {
        query::ReadStart::SeqNum(seq_num) => ReadStart::SeqNum(seq_num),
        query::ReadStart::Timestamp(timestamp) => ReadStart::Timestamp(timestamp),
        query::ReadStart::TailOffset(offset) => ReadStart::TailOffset(offset),
    };
    // A read of zero records returns an empty result, even if it starts beyond the tail.
    let clamp = query.clamp || query.wants_nothing();
    let may_follow = query.may_follow() || query.wants_nothing();
    let read = Read { target: target.clone(), create, start, clamp, may_follow, goes_on: false, limits };
    let (first, found) = match caller.store().find(shard, Op::Read(read)).await {
        Ok((reply, found)) => (read_reply(reply), found),
        Err(failure) => {
            key_comes_first(caller, headers, (shard, &target), &failure).await?;
            return Err(failure.into());
        }
    };
    let sealer = encryption::sealer(headers, first.cipher, &target, first.stream)?;
    let (shard, target) = found.place((shard, Target { incarnation: Some(first.stream), ..target }));
    Ok(Opened { shard, target, query, limits, sealer, first: (charge, first) })
}

/// Checks the encryption key before an error reveals the tail of an encrypted stream.
async fn key_comes_first(
    caller: Caller<'_>,
    headers: &HeaderMap,
    (shard, target): (ShardId, &Target),
    failure: &Failure,
) -> Result<(), ApiError> {
    if !matches!(failure, Failure::Rejected(Rejected::Unwritten(_))) {
        return Ok(());
    }
    let op = Op::OpenSession { target: target.clone(), create: None };
    if let Ok(Reply::Opened(stream, cipher)) = caller.store().ask(shard, op).await {
        encryption::sealer(headers, cipher, target, stream)?;
    }
    Ok(())
}

fn read_reply(reply: Reply) -> ReadReply {
    let Reply::Read(read) = reply else { unexpected("a read", &reply) };
    read
}

/// The result of a unary read.
pub(crate) struct Found {
    /// The decrypted records, or `None` if there were none within the limits or the wait time.
    pub(crate) batch: Option<ReadBatch>,
    /// The tail, if the read waited for the records.
    pub(crate) tail: Option<Position>,
    /// The tail, if the read reached it without finding records.
    pub(crate) nothing_before: Option<Position>,
    /// The memory charge for the records.
    pub(crate) charge: Charge,
}

/// Returns one batch as soon as it is available or the wait expires, and meters it.
///
/// # Errors
/// The read errors of the S2 API.
pub(crate) async fn first_batch(caller: Caller<'_>, opened: Opened) -> Result<Found, ApiError> {
    let back = caller.back;
    let Opened { shard, target, query, limits, sealer, first: (mut charge, first) } = opened;
    let wait = Duration::from_secs(query.wait_secs.unwrap_or(0).into());
    // Release the unused reservation, which a waiting read does not need.
    charge.settle(reply_bytes(&first));
    let waited = async {
        let (mut reply, mut has_waited) = (first, false);
        // Each iteration advances. A reply may be empty if its whole range was trimmed in the meantime.
        while reply.batches.is_empty() && !reply.done && !query.wants_nothing() {
            let at = reply.next_seq_num;
            let is_at_tail = at >= reply.tail.seq_num;
            if is_at_tail && !query.may_follow() {
                return Ok((None, false, Some(reply.tail)));
            }
            if is_at_tail {
                let follow = Follow { target: target.clone(), from_seq_num: at, limits };
                reply = read_reply(caller.store().ask(shard, Op::Follow(follow)).await?);
                has_waited = true;
                if charge.grow(reply_bytes(&reply)) {
                    continue;
                }
                // No memory is available for the reply. Drop it, and read the records again once there is.
            }
            let party = Rc::clone(charge.party());
            charge.join(party.charge_soon(charge.purpose(), BATCH_BYTES_MAX).await?);
            let read = Read::further(target.clone(), at, limits);
            reply = read_reply(caller.store().ask(shard, Op::Read(read)).await?);
            charge.settle(reply_bytes(&reply));
            has_waited = is_at_tail;
        }
        Ok::<_, ApiError>((Some(reply), has_waited, None))
    };
    let (reply, has_waited, nothing_before) = if wait.is_zero() {
        waited.await?
    } else {
        // End the wait when draining starts, because this server will accept no more records.
        match back.ending.before(Phase::Draining, tokio::time::timeout(wait, waited)).await {
            Some(Ok(read)) => read?,
            Some(Err(_)) => (None, false, None),
            None => return Err(Failure::from(Unavailable::Draining).into()),
        }
    };
    let found = match reply {
        Some(reply) => complete(caller, (shard, &target), limits, reply, &mut charge).await,
        None => None,
    };
    let (batch, tail) = found.unzip();
    if let Some(batch) = &batch {
        back.meters.basin((target.basin_id, &target.basin), Meter::READ_BYTES, batch.metered_bytes);
    }
    let tail = tail.filter(|_| has_waited);
    let batch = match (batch, &sealer) {
        (Some(batch), Some(sealer)) => Some(sealer.open(&batch)?),
        (batch, _) => batch,
    };
    Ok(Found { batch, tail, nothing_before, charge })
}

/// Extends the batch of a reply with the following records, up to the limits, and returns it with the tail.
///
/// The following records may be elsewhere on disk or in the tier. Records that are not available within
/// `FILL_TIME_MAX`, or that follow a gap, are left for the next read.
async fn complete(
    caller: Caller<'_>,
    (shard, target): (ShardId, &Target),
    mut limits: ReadLimits,
    mut reply: ReadReply,
    charge: &mut Charge,
) -> Option<(ReadBatch, Position)> {
    let (until, mut held_bytes) = (Instant::now() + COMPLETE_TIME_MAX, reply_bytes(&reply));
    let mut batch = reply.batches.pop()?;
    limits.spend(&batch);
    while !reply.done && reply.next_seq_num < reply.tail.seq_num && !limits.are_spent() && Instant::now() < until {
        let Some(more) = charge.party().charge_spare(charge.purpose(), BATCH_BYTES_MAX) else { break };
        charge.join(more);
        let read = Read::further(target.clone(), reply.next_seq_num, limits);
        let asked = tokio::time::timeout_at(until, caller.store().ask(shard, Op::Read(read)));
        let Ok(Ok(Reply::Read(next))) = asked.await else { break };
        reply = next;
        charge.settle(held_bytes + reply_bytes(&reply));
        let Some(next) = reply.batches.pop() else { continue };
        if next.last.seq_num != batch.last.seq_num + next.records_count {
            break;
        }
        held_bytes = charge.bytes();
        limits.spend(&next);
        batch.runs.extend(next.runs);
        batch.records_count += next.records_count;
        batch.metered_bytes += next.metered_bytes;
        (batch.last, batch.arrived_s) = (next.last, batch.arrived_s.max(next.arrived_s));
    }
    charge.settle(held_bytes);
    Some((batch, reply.tail))
}

async fn unary(
    caller: Caller<'_>,
    opened: Opened,
    wire: negotiate::Wire,
    format: api::Format,
) -> Result<Answer, ApiError> {
    let Found { batch, tail, nothing_before: _, mut charge } = first_batch(caller, opened).await?;
    let (body, is_stored) = encode(batch, tail, wire, format)?;
    // A body that shares the shard's buffers is charged for all the memory that it pins.
    charge.settle(if is_stored { charge.bytes().max(body.len()) } else { body.len() });
    let mut answer = answer::full(StatusCode::OK, wire.content_type(), body);
    answer.body_mut().keep(charge);
    Ok(answer)
}

/// Encodes a unary read response. Also returns true if the body shares the shard's buffers.
fn encode(
    batch: Option<ReadBatch>,
    tail: Option<Position>,
    wire: negotiate::Wire,
    format: api::Format,
) -> Result<(Bytes, bool), ApiError> {
    let runs = batch.map(|b| b.runs).unwrap_or_default();
    Ok(match wire {
        negotiate::Wire::Json => {
            let runs: Vec<&[u8]> = runs.iter().map(|run| &**run).collect();
            (Bytes::from(json::read_batch(&runs, tail, format)?), false)
        }
        negotiate::Wire::Proto => match (<[Bytes; 1]>::try_from(runs), tail) {
            (Ok([run]), None) => (run, true),
            (Ok([run]), Some(tail)) => (concat(&[run], Some(tail)), false),
            (Err(runs), tail) => (concat(&runs, tail), false),
        },
    })
}

fn concat(runs: &[Bytes], tail: Option<Position>) -> Bytes {
    let tail = tail.map(tail_field).unwrap_or_default();
    let mut out = BytesMut::with_capacity(runs.iter().map(Bytes::len).sum::<usize>() + tail.len());
    runs.iter().for_each(|run| out.extend_from_slice(run));
    out.extend_from_slice(&tail);
    out.freeze()
}

/// Time that a unary read spends fetching more records once it has some.
const COMPLETE_TIME_MAX: Duration = Duration::from_millis(300);
