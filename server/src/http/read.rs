//! GET records and GET tail: one answer, or the opening of a session (s2-wire.md 1.10, 2.6, 3, 4.5-4.7).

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

/// GET `/streams/{stream}/records/tail`.
///
/// # Errors
/// As the spec says.
pub(crate) async fn check_tail(caller: Caller<'_>, basin: &BasinInfo, stream: StreamName) -> Result<Answer, ApiError> {
    let tail = caller.check_tail(basin, stream).await?;
    Ok(answer::json(StatusCode::OK, json::tail_response(tail)))
}

/// What a read was opened with.
pub(crate) struct Opened {
    shard: ShardId,
    target: Target,
    query: ReadQuery,
    limits: ReadLimits,
    /// For a stream with a cipher.
    sealer: Option<Sealer>,
    /// The first answer, and what is set aside for it.
    first: (Charge, ReadReply),
}

/// GET `/streams/{stream}/records`. Returns the row of the metrics beside the answer.
///
/// # Errors
/// As the spec says; once a session is open its errors are part of its body.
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
    // It is about JSON.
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
            // It may have waited for a minute.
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

/// The session of a read that was opened.
pub(crate) fn session(
    (front, access): (&Rc<Front>, &Access),
    connection: &Connection,
    basin: &BasinInfo,
    (place, opened): (Place, Opened),
    wire: Wire,
) -> ReadSession {
    let wait = match opened.query.wait_secs {
        Some(secs) if secs > 0 => Wait::For(Duration::from_secs(secs.into())),
        // Without limits and without a wait a read follows for ever; with `wait=0` it ends at the tail.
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

/// Resolves the start: after this the answer is 200.
///
/// # Errors
/// As the spec says.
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
    // Who wants nothing gets nothing, even from beyond the tail.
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

/// Where a stream with a cipher ends is told only to those who have a key for it.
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

/// What a single read found.
pub(crate) struct Found {
    /// Records, opened; none when there are none within the limits, or none in time.
    pub(crate) batch: Option<ReadBatch>,
    /// The tail, when the records were waited for.
    pub(crate) tail: Option<Position>,
    /// The tail, when the read got there and found nothing.
    pub(crate) nothing_before: Option<Position>,
    /// What the records are charged under.
    pub(crate) charge: Charge,
}

/// One batch, as soon as there is one or the wait is over; it is metered.
///
/// # Errors
/// As the spec says.
pub(crate) async fn first_batch(caller: Caller<'_>, opened: Opened) -> Result<Found, ApiError> {
    let back = caller.back;
    let Opened { shard, target, query, limits, sealer, first: (mut charge, first) } = opened;
    let wait = Duration::from_secs(query.wait_secs.unwrap_or(0).into());
    // Whoever waits needs no memory for that.
    charge.settle(reply_bytes(&first));
    let waited = async {
        let (mut reply, mut has_waited) = (first, false);
        // Each turn gets further; a chunk may be empty when all it covered was trimmed meanwhile.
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
                // There is no memory for it now: it is dropped, and read again when there is.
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
        // Nobody waits for what a server that stops will not get.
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

/// The batch of a reply with what follows it within the limits, and the tail: that may lie elsewhere on the disk, or in the tier. What is not there in
/// a moment is for the next read, and so is what lies behind a gap.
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
    // Stored bytes weigh what they pin.
    charge.settle(if is_stored { charge.bytes().max(body.len()) } else { body.len() });
    let mut answer = answer::full(StatusCode::OK, wire.content_type(), body);
    answer.body_mut().keep(charge);
    Ok(answer)
}

/// The body, and whether it is in the memory of the shard.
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

/// So long a single read looks for more, once it has something.
const COMPLETE_TIME_MAX: Duration = Duration::from_millis(300);
