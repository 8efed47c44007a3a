//! Reply checks: every reply is compared with the oracle at the instant it leaves the shard.

use engine::event::{Provision, ReadLimits, ReadReply, ReadStart, Reply, ReplyTo};
use model::stored::StoredRecords;
use model::{BasinId, Failure, Position, ShardId, StreamId, StreamName};

use super::SingleNodeSim;
use super::in_flight::{ClientRequestKind, PendingClientRequest, RequestTarget, StateAtSend};
use super::leases::is_lease_token;
use crate::coverage::CoveragePoint;
use crate::oracle::StreamOracle;
use crate::payload;
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Registers a request and records the current state of its stream, before the request is sent.
    pub(super) fn register(&mut self, token: u64, mut pending: PendingClientRequest) {
        let now_us = self.now_us;
        let now = self.nodes[0].now(now_us);
        pending.sent_mono_us = now.mono_us;
        pending.sent_wall_ms = now.wall_ms;
        let oracle = &mut self.nodes[0].shards[usize::from(pending.shard.0)].oracle;
        if let Some(RequestTarget { group, basin, stream }) = &pending.request_target
            && let Some(group) = oracle.group_mut(*group)
        {
            if let Some(lifecycle_request) = pending.lifecycle_request() {
                group.on_request_sent(*basin, stream, lifecycle_request);
            }
            pending.before = group.stream_by_name(*basin, stream).map(|(id, stream_oracle)| StateAtSend {
                id,
                reported_tail: stream_oracle.reported_tail,
                tail: stream_oracle.tail.seq_num,
                trim_point: stream_oracle.trim_point,
                is_deleted: stream_oracle.deleted_ms.is_some(),
                tokens: stream_oracle.token.count(),
                configs: stream_oracle.config.count(),
                leases: stream_oracle.lease.count(),
            });
        }
        self.pending.insert(token, pending);
    }

    /// Records that the request can no longer create or delete its stream.
    pub(super) fn unregister(&mut self, pending: &PendingClientRequest) {
        // A session can be open before the stream that it created is durable.
        if pending.kind == ClientRequestKind::OpenSession {
            return;
        }
        if let (Some(lifecycle_request), Some(RequestTarget { group, basin, stream })) =
            (pending.lifecycle_request(), &pending.request_target)
            && let Some(group) = self.nodes[0].shards[usize::from(pending.shard.0)].oracle.group_mut(*group)
        {
            group.on_request_settled(*basin, stream, lifecycle_request);
        }
    }

    pub(super) fn follow_cancelled(&mut self, node: usize, shard: ShardId, token: u64) -> Result<(), Violation> {
        // A reply in this same burst was sent before the shard saw the cancellation.
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        let effects: Vec<_> = sim_shard.effects.drain().collect();
        for effect in effects {
            self.execute(node, shard, effect)?;
        }
        self.trace_event(node, shard, "follow cancelled", [token, 0, 0]);
        self.check_closed(node, shard, token)?;
        if let Some(pending) = self.pending.remove(&token) {
            self.record_loss(token);
            self.clients[pending.client].waiting.retain(|t| *t != token);
        }
        Ok(())
    }

    pub(super) fn on_reply(
        &mut self,
        node: usize,
        shard: ShardId,
        to: ReplyTo,
        on_reply: Reply,
    ) -> Result<(), Violation> {
        let token = to.token;
        let Some(pending) = self.pending.remove(&token) else {
            return violated(
                Rule::RepliedOnce,
                format!("request {token} is not pending but got the reply `{}`", reply_label(&on_reply)),
            );
        };
        self.trace_event(node, shard, reply_label(&on_reply), reply_details(token, &on_reply));
        self.check_reply(node, token, &pending, &on_reply).map_err(|violation| {
            let message =
                format!("{} (request {token} sent at {} us: {:?})", violation.message, pending.sent_us, pending.kind);
            Violation { message, ..violation }
        })?;
        self.record_reply(token, &on_reply);
        self.unregister(&pending);
        self.deliver_reply(&pending, token, &on_reply);
        Ok(())
    }

    fn check_reply(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
        reply: &Reply,
    ) -> Result<(), Violation> {
        match reply {
            Reply::Failed(failure) => self.check_failure(node, token, pending, failure),
            Reply::Appended(_)
            | Reply::SessionOpened(..)
            | Reply::Located(..)
            | Reply::CipherMismatch(..)
            | Reply::Lease(_)
            | Reply::LeaseAcquired(..)
            | Reply::LeaseHeld(_)
            | Reply::LeaseLost
            | Reply::Tail(_)
            | Reply::Read(_)
            | Reply::Watched(_)
            | Reply::Stream(..)
            | Reply::StreamConfig(_)
            | Reply::Streams(..)
            | Reply::GroupStreams(..)
            | Reply::StorageUsage(_)
            | Reply::Basin(..)
            | Reply::Applied(_)
            | Reply::CreateToken(_)
            | Reply::Restoring(_)
            | Reply::Consumer(_)
            | Reply::Trimmed(_)
            | Reply::Layout(_)
            | Reply::Compaction(_)
            | Reply::Backup(_)
            | Reply::Producers(_)
            | Reply::Coordinator(_)
            | Reply::Cluster(_)
            | Reply::Lineage(_)
            | Reply::NotAppended { .. }
            | Reply::TokensRevoked(_)
            | Reply::Done => self.check_success(node, token, pending, reply),
        }
    }

    fn check_success(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
        reply: &Reply,
    ) -> Result<(), Violation> {
        self.check_not_deleted(node, pending, reply)?;
        match (&pending.kind, reply) {
            (ClientRequestKind::Append { .. }, Reply::Appended(appended)) => {
                self.check_ack(node, token, pending, appended)
            }
            (ClientRequestKind::Append { cipher, .. }, Reply::CipherMismatch(id, wanted)) => {
                self.check_cipher_mismatch(node, token, pending, *cipher, *id, wanted.map(|it| it.cipher))
            }
            (ClientRequestKind::Lease(_), _) => self.check_lease_reply(node, token, pending, reply),
            (ClientRequestKind::OpenSession, Reply::SessionOpened(id, cipher)) => {
                self.check_cipher(node, pending, *id, cipher.map(|it| it.cipher))
            }
            (ClientRequestKind::CheckTail, Reply::Tail(tail)) => self.check_reported_tail(node, pending, None, *tail),
            (ClientRequestKind::Read { start, limits, .. }, Reply::Read(read)) => {
                self.check_read(node, pending, *start, *limits, read)?;
                self.check_trim_visible(node, pending, read)
            }
            (ClientRequestKind::Follow { from, reached_us, limits }, Reply::Read(read)) => {
                self.coverage.point(CoveragePoint::Followed);
                self.check_read(node, pending, ReadStart::SeqNum(*from), *limits, read)?;
                self.check_trim_grace(node, pending, *from, *reached_us, read)
            }
            (ClientRequestKind::CreateStream | ClientRequestKind::EnsureStream, Reply::Stream(_, provision)) => {
                self.check_exists(node, pending, *provision)
            }
            (ClientRequestKind::Reconfigure | ClientRequestKind::GetConfig, Reply::StreamConfig(config)) => {
                let (group, request_target) = self.group_and_target(node, pending);
                let Some((id, stream)) = group.stream_by_name(request_target.basin, &request_target.stream) else {
                    return Ok(());
                };
                // A reply may have waited for the tier until its stream was deleted and the name reused.
                let is_other = pending.before.is_some_and(|before| before.id != id);
                if is_other && self.nodes[node].shards[usize::from(pending.shard.0)].config.has_tier {
                    return Ok(());
                }
                let configs = pending.before.filter(|b| b.id == id).map_or(1, |b| b.configs);
                if stream.config.had_value(config, configs) {
                    Ok(())
                } else {
                    violated(Rule::Configuration, format!("stream `{}` never had {config:?}", request_target.stream))
                }
            }
            (ClientRequestKind::DeleteStream, Reply::Done) => {
                let (group, request_target) = self.group_and_target(node, pending);
                match group.stream_by_name(request_target.basin, &request_target.stream) {
                    Some((id, stream)) if stream.deleted_ms.is_none() && pending.before.is_some_and(|b| b.id == id) => {
                        violated(
                            Rule::AckedIsDurable,
                            format!(
                                "the deletion of stream `{}` was acknowledged but is not durable",
                                request_target.stream
                            ),
                        )
                    }
                    _ => Ok(()),
                }
            }
            (ClientRequestKind::List(basin, shard), Reply::Streams(streams, _)) => {
                self.check_listing(node, *basin, *shard, streams)
            }
            (
                ClientRequestKind::CreateBasin(name)
                | ClientRequestKind::EnsureBasin(name)
                | ClientRequestKind::ReconfigureBasin(name),
                Reply::Basin(info, _),
            ) => {
                let basins = &self.nodes[node].shards[0].oracle.basins;
                if basins.get(name).is_some_and(|b| b.info.id == info.id) || basins.was_deleting(name, pending.sent_us)
                {
                    Ok(())
                } else {
                    violated(Rule::AckedIsDurable, format!("basin `{name}` was acknowledged but is not durable"))
                }
            }
            (ClientRequestKind::DeleteBasin(name), Reply::Done) => {
                if self.nodes[node].shards[0].oracle.basins.get(name).is_none_or(|b| b.info.deleted_at_ms.is_some()) {
                    Ok(())
                } else {
                    violated(
                        Rule::AckedIsDurable,
                        format!("the deletion of basin `{name}` was acknowledged but is not durable"),
                    )
                }
            }
            (ClientRequestKind::IssueToken(secret, issuer), Reply::Done) => {
                let tokens = &self.nodes[node].shards[0].oracle.basins.tokens;
                if issuer.is_some_and(|issuer| !tokens.was_active(&issuer, pending.sent_us)) {
                    return violated(Rule::Tokens, "a token was issued by an already revoked token");
                }
                if tokens.was_issued(secret) {
                    Ok(())
                } else {
                    violated(Rule::AckedIsDurable, "a token was acknowledged but is not durable")
                }
            }
            (ClientRequestKind::RevokeToken(id), Reply::Done | Reply::TokensRevoked(_)) => {
                if self.nodes[node].shards[0].oracle.basins.tokens.was_absent(id, pending.sent_us) {
                    Ok(())
                } else {
                    violated(
                        Rule::AckedIsDurable,
                        format!("the revocation of token `{id}` was acknowledged but is not durable"),
                    )
                }
            }
            (kind, reply) => {
                violated(Rule::RepliedOnce, format!("unexpected reply to {kind:?}: {}", reply_label(reply)))
            }
        }
    }

    /// Checks that a stream that was durably deleted before the request was sent serves nothing.
    fn check_not_deleted(&self, node: usize, pending: &PendingClientRequest, reply: &Reply) -> Result<(), Violation> {
        let serves_data = matches!(
            reply,
            Reply::Appended(_)
                | Reply::Tail(_)
                | Reply::Read(_)
                | Reply::StreamConfig(_)
                | Reply::Lease(_)
                | Reply::LeaseAcquired(..)
                | Reply::LeaseHeld(_)
                | Reply::LeaseLost
        );
        let Some(before) = pending.before.filter(|before| before.is_deleted && serves_data) else { return Ok(()) };
        let (group, request_target) = self.group_and_target(node, pending);
        match group.stream_by_name(request_target.basin, &request_target.stream) {
            Some((id, _)) if id == before.id => {
                violated(Rule::Existence, format!("stream `{}` is deleted but served a request", request_target.stream))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn group_and_target<'a>(
        &'a self,
        node: usize,
        pending: &'a PendingClientRequest,
    ) -> (&'a crate::oracle::GroupOracle, &'a RequestTarget) {
        let request_target = pending.request_target.as_ref().expect("a stream request has a target");
        let oracle = &self.nodes[node].shards[usize::from(pending.shard.0)].oracle;
        (oracle.group(request_target.group).expect("requests go to the shard of their group"), request_target)
    }

    fn check_ack(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
        appended: &engine::event::Appended,
    ) -> Result<(), Violation> {
        let Some(sent) = self.attempts.settle(token) else {
            return violated(Rule::RepliedOnce, format!("append {token} was acknowledged but is already settled"));
        };
        let position = (appended.stream, appended.start.seq_num);
        if sent.log_position != Some(position) {
            let message = format!(
                "append {token} was acknowledged at {} of stream {}, but its position on disk is {:?}",
                position.1, position.0.0, sent.log_position
            );
            return violated(Rule::AckedIsDurable, message);
        }
        self.counts.acks += 1;
        if sent.lone_command.is_none() {
            self.nodes[node].shards[usize::from(pending.shard.0)].expectations.falsely_full_since_us = None;
            self.check_index_not_full(node, pending.shard, appended.times.admitted_us)?;
        }
        if sent.match_seq_num.is_some() {
            self.coverage.point(CoveragePoint::ConditionAck);
        }
        if let Some(token) = &sent.fencing_token {
            self.coverage.point(if is_lease_token(token) {
                CoveragePoint::LeaseAppended
            } else {
                CoveragePoint::FencedAck
            });
        }
        if matches!(pending.kind, ClientRequestKind::Append { cipher: Some(_), .. }) {
            self.coverage.point(CoveragePoint::EncryptedAck);
        }
        let end = appended.start.seq_num + u64::from(sent.records_count);
        if appended.end.seq_num != end || appended.tail.seq_num < end {
            let message = format!("append {token} of {} records is acknowledged with {appended:?}", sent.records_count);
            return violated(Rule::Atomic, message);
        }
        self.check_reported_tail(node, pending, Some(appended.stream), appended.tail)
    }

    /// Checks that a reported tail is durable and not older than any tail reported before the request.
    pub(super) fn check_reported_tail(
        &mut self,
        node: usize,
        pending: &PendingClientRequest,
        stream: Option<StreamId>,
        tail: Position,
    ) -> Result<(), Violation> {
        let request_target = pending.request_target.as_ref().expect("a stream request has a target");
        let oracle = &mut self.nodes[node].shards[usize::from(pending.shard.0)].oracle;
        let group = oracle.group_mut(request_target.group).expect("requests go to the shard of their group");
        let name_history = group.name(request_target.basin, &request_target.stream).cloned().unwrap_or_default();
        let candidates: Vec<StreamId> = match stream {
            Some(id) => vec![id],
            None => name_history.current.into_iter().chain(name_history.former.iter().rev().copied()).collect(),
        };
        let mut failure_message = format!("stream `{}` does not exist", request_target.stream);
        for id in candidates {
            let Some(stream) = group.stream_or_removed(id) else { continue };
            let reported_tail = pending.before.filter(|b| b.id == id).map_or(0, |b| b.reported_tail);
            if tail.seq_num < reported_tail {
                failure_message = format!(
                    "stream `{}`: tail {} was reported after tail {reported_tail}",
                    request_target.stream, tail.seq_num
                );
            } else if tail.seq_num > stream.tail.seq_num {
                failure_message = format!(
                    "stream `{}`: tail {} is beyond the durable tail {}",
                    request_target.stream, tail.seq_num, stream.tail.seq_num
                );
            } else if !is_batch_boundary(stream, tail) {
                failure_message = format!("stream `{}`: {tail:?} is not at a batch boundary", request_target.stream);
            } else {
                if let Some(stream) = group.stream_mut(id) {
                    stream.reported_tail = stream.reported_tail.max(tail.seq_num);
                }
                return Ok(());
            }
        }
        violated(Rule::TailWindow, failure_message)
    }

    fn check_read(
        &mut self,
        node: usize,
        pending: &PendingClientRequest,
        start: ReadStart,
        limits: ReadLimits,
        read: &ReadReply,
    ) -> Result<(), Violation> {
        self.check_reported_tail(node, pending, Some(read.stream), read.tail)?;
        let (group, request_target) = self.group_and_target(node, pending);
        let Some(stream) = group.stream_or_removed(read.stream) else {
            return violated(
                Rule::Existence,
                format!("a read returned stream {}, which does not exist", read.stream.0),
            );
        };
        if stream.cipher != read.cipher.map(|it| it.cipher) {
            let message = format!(
                "stream `{}` has cipher {:?} but was read with {:?}",
                request_target.stream, stream.cipher, read.cipher
            );
            return violated(Rule::Encrypted, message);
        }
        let mut next = None;
        let mut count = 0;
        let mut metered = 0;
        for batch in &read.batches {
            let bytes = batch.runs.concat();
            let mut in_batch = 0;
            for record in StoredRecords::new(&bytes) {
                let Ok(record) = record else {
                    return violated(
                        Rule::ReadContents,
                        format!("stream `{}`: cannot decode a record", request_target.stream),
                    );
                };
                let seq_num = record.position.seq_num;
                if next.is_some_and(|next| next != seq_num) {
                    return violated(
                        Rule::Dense,
                        format!("stream `{}`: a read skips to {seq_num}", request_target.stream),
                    );
                }
                check_record(stream, record.position, &record)?;
                if limits.until.is_some_and(|until| record.position.timestamp >= until) {
                    return violated(
                        Rule::ReadContents,
                        format!("stream `{}`: {seq_num} is not before `until`", request_target.stream),
                    );
                }
                next = Some(seq_num + 1);
                in_batch += 1;
                count += 1;
                metered += record.metered_bytes;
            }
            if in_batch != batch.records_count || batch.last.seq_num + 1 != next.unwrap_or(0) {
                return violated(
                    Rule::ReadContents,
                    format!("stream `{}`: a batch's metadata does not match its records", request_target.stream),
                );
            }
        }
        if next.is_some_and(|next| next != read.next_seq_num || next > stream.tail.seq_num) {
            let message = format!(
                "stream `{}`: the records end at {next:?}, and the next sequence number is {}",
                request_target.stream, read.next_seq_num
            );
            return violated(Rule::ReadCommitted, message);
        }
        let first = next.map(|next| next - count);
        check_limits(&request_target.stream, limits, count, metered)?;
        let reported_tail = pending.before.filter(|b| b.id == read.stream).map_or(0, |b| b.reported_tail);
        check_start(stream, start, first, reported_tail, read.tail.seq_num)?;
        if let (ReadStart::SeqNum(start), Some(first)) = (start, first)
            && (first > start) != (read.trim_point > 0)
        {
            let message = format!(
                "stream `{}`: a read from {start} begins at {first}, and reports removed records up to {}",
                request_target.stream, read.trim_point
            );
            return violated(Rule::ReadContents, message);
        }
        if first.is_some_and(|first| first > 0 && first == stream.trim_point && start == ReadStart::SeqNum(0)) {
            self.coverage.point(CoveragePoint::TrimmedRead);
        }
        if count > 0 {
            self.coverage.point(CoveragePoint::MemoryRead);
            if read.cipher.is_some() {
                self.coverage.point(CoveragePoint::EncryptedRead);
            }
        }
        Ok(())
    }

    /// Checks that a read sent after a trim does not return trimmed records.
    fn check_trim_visible(
        &self,
        node: usize,
        pending: &PendingClientRequest,
        read: &ReadReply,
    ) -> Result<(), Violation> {
        let (_, request_target) = self.group_and_target(node, pending);
        let trim_point = pending.before.filter(|b| b.id == read.stream).map_or(0, |b| b.trim_point);
        match first_seq_num(read).filter(|first| *first < trim_point) {
            Some(first) => {
                let message = format!(
                    "stream `{}`: record {first} was read although the trim point was {trim_point}",
                    request_target.stream
                );
                violated(Rule::ReadContents, message)
            }
            None => Ok(()),
        }
    }

    /// Checks the trim grace period: a follower that was already at a position keeps receiving the records from there
    /// for a while, and sees the trim afterwards.
    fn check_trim_grace(
        &self,
        node: usize,
        pending: &PendingClientRequest,
        from: u64,
        reached_us: u64,
        read: &ReadReply,
    ) -> Result<(), Violation> {
        let (group, request_target) = self.group_and_target(node, pending);
        let Some(stream) = group.stream_or_removed(read.stream) else {
            return Ok(());
        };
        let Some(first) = first_seq_num(read) else {
            return Ok(());
        };
        let trimmed_us = |seq_num: u64| stream.trimmed_us(seq_num).filter(|_| seq_num < stream.trim_point);
        if let Some(at_us) = trimmed_us(first).filter(|at_us| at_us + TRIM_GRACE_US_MAX < self.now_us) {
            let message = format!(
                "stream `{}`: record {first} was read although it was trimmed at {at_us} us",
                request_target.stream
            );
            return violated(Rule::ReadContents, message);
        }
        let Some(at_us) = trimmed_us(from).filter(|_| first > from && stream.expired_to <= from) else { return Ok(()) };
        let was_active = at_us < reached_us + TRIM_GRACE_US_MIN || pending.sent_us + NETWORK_DELAY_US_MAX < at_us;
        let machine = self.nodes[node].shards[usize::from(pending.shard.0)].shard.as_ref();
        let had_space = machine.is_some_and(|machine| machine.stats().trim_grace_aborts_total == 0);
        if was_active && had_space && self.now_us < at_us + TRIM_GRACE_US_MIN {
            let message = format!(
                "stream `{}`: an active follower lost records {from} to {first} to a trim",
                request_target.stream
            );
            return violated(Rule::ReadContents, message);
        }
        Ok(())
    }

    fn check_exists(&self, node: usize, pending: &PendingClientRequest, provision: Provision) -> Result<(), Violation> {
        let (group, request_target) = self.group_and_target(node, pending);
        let exists = group.stream_by_name(request_target.basin, &request_target.stream).is_some()
            || group.was_deleting(request_target.basin, &request_target.stream, pending.sent_us);
        if exists {
            Ok(())
        } else {
            violated(
                Rule::AckedIsDurable,
                format!("stream `{}` was acknowledged ({provision:?}) but is not durable", request_target.stream),
            )
        }
    }

    fn check_listing(
        &self,
        node: usize,
        basin: BasinId,
        shard: ShardId,
        streams: &[engine::event::StreamInfo],
    ) -> Result<(), Violation> {
        if !streams.is_sorted_by(|a, b| a.name < b.name) {
            return violated(Rule::Existence, "a listing is not sorted");
        }
        let oracle = &self.nodes[node].shards[usize::from(shard.0)].oracle;
        let exists = |info: &engine::event::StreamInfo| {
            oracle
                .groups()
                .any(|g| g.stream_by_name(basin, &info.name).is_some() || g.was_deleting(basin, &info.name, 0))
        };
        match streams.iter().find(|info| !exists(info)) {
            Some(info) => violated(Rule::Existence, format!("stream `{}` is listed but does not exist", info.name)),
            None => Ok(()),
        }
    }
}

/// Returns the sequence number of the first record in a reply.
fn first_seq_num(read: &ReadReply) -> Option<u64> {
    let last = read.batches.last()?.last.seq_num;
    Some(last + 1 - read.batches.iter().map(|batch| batch.records_count).sum::<u64>())
}

/// Returns true if `tail` matches the end of a batch in both sequence number and timestamp.
fn is_batch_boundary(stream: &StreamOracle, tail: Position) -> bool {
    if tail == stream.tail {
        return true;
    }
    match tail.seq_num.checked_sub(1).and_then(|last| stream.batch_of(last)) {
        Some(batch) => batch.end() == tail.seq_num && batch.timestamps.last() == Some(&tail.timestamp),
        // The batch has since been trimmed, or this is the start of the stream.
        None => tail.seq_num <= stream.trim_point || tail == Position::ZERO,
    }
}

fn check_record(
    stream: &StreamOracle,
    position: Position,
    record: &model::stored::StoredRecord<'_>,
) -> Result<(), Violation> {
    let seq_num = position.seq_num;
    if seq_num >= stream.tail.seq_num {
        return violated(Rule::ReadCommitted, format!("stream `{}`: {seq_num} is not durable", stream.name));
    }
    let Some(batch) = stream.batch_or_trimmed(seq_num) else {
        // The record was trimmed between the read and its reply.
        return Ok(());
    };
    let index = usize::try_from(seq_num - batch.first).expect("a batch is small");
    let is_same = match record.command() {
        Some(command) => batch.commands.iter().any(|(at, c)| *at as usize == index && *c == command),
        None => payload::identify(record, stream.cipher)
            .is_some_and(|(a, at)| batch.attempt == Some(a) && at as usize == index),
    };
    if is_same && batch.timestamps[index] == position.timestamp {
        return Ok(());
    }
    violated(Rule::ReadContents, format!("stream `{}`: record {seq_num} differs from the appended record", stream.name))
}

fn check_limits(stream: &StreamName, limits: ReadLimits, count: u64, metered: u64) -> Result<(), Violation> {
    if limits.count.is_some_and(|max| count > max) || limits.bytes.is_some_and(|max| metered > max && count > 1) {
        return violated(
            Rule::ReadContents,
            format!("stream `{stream}`: {count} records of {metered} bytes exceed {limits:?}"),
        );
    }
    Ok(())
}

/// Checks that a read starts at the requested position. The tail that the shard used lies between the previously
/// reported tail and `tail`.
fn check_start(
    stream: &StreamOracle,
    start: ReadStart,
    first: Option<u64>,
    reported_tail: u64,
    tail: u64,
) -> Result<(), Violation> {
    let Some(first) = first else { return Ok(()) };
    let trim = stream.trim_point;
    let is_valid = match start {
        ReadStart::SeqNum(seq_num) => first == seq_num || (first > seq_num && first <= trim.max(seq_num)),
        ReadStart::TailOffset(offset) => {
            first <= trim.max(tail.saturating_sub(offset)) && first >= reported_tail.saturating_sub(offset)
        }
        ReadStart::Timestamp(timestamp) => {
            let timestamp_at =
                |seq: u64| stream.batch_of(seq).map(|b| b.timestamps[usize::try_from(seq - b.first).unwrap_or(0)]);
            let before = first.checked_sub(1).filter(|seq| *seq >= trim).and_then(timestamp_at);
            timestamp_at(first).is_none_or(|actual| actual >= timestamp)
                && before.is_none_or(|before| before < timestamp)
        }
    };
    if is_valid {
        return Ok(());
    }
    let at = |seq: u64| {
        stream.batch_of(seq).map(|b| (b.first, b.end(), b.timestamps[usize::try_from(seq - b.first).unwrap_or(0)]))
    };
    let message = format!(
        "stream `{}` with records {trim}..{}: a read from {start:?} starts at {first}, in batch {:?} after {:?}",
        stream.name,
        stream.tail.seq_num,
        at(first),
        at(first.saturating_sub(1))
    );
    violated(Rule::ReadContents, message)
}

const fn reply_label(reply: &Reply) -> &'static str {
    match reply {
        Reply::Appended(_) => "appended",
        Reply::SessionOpened(..) => "opened",
        Reply::CipherMismatch(..) => "other cipher",
        Reply::Tail(_) | Reply::Located(..) => "tail",
        Reply::Read(_) => "read",
        Reply::Watched(_) => "watched",
        Reply::Stream(..) => "stream",
        Reply::StreamConfig(_) => "stream config",
        Reply::Streams(..) | Reply::GroupStreams(..) => "streams",
        Reply::StorageUsage(_) => "stored",
        Reply::Basin(..) => "basin",
        Reply::Lease(_) | Reply::LeaseAcquired(..) => "lease",
        Reply::LeaseHeld(_) => "lease held",
        Reply::LeaseLost => "lease lost",
        Reply::Done | Reply::TokensRevoked(_) => "done",
        Reply::Applied(_) => "applied",
        Reply::CreateToken(_) => "ticket",
        Reply::Restoring(_) => "restoring",
        Reply::Consumer(_) => "consumer",
        Reply::Trimmed(_) => "trimmed",
        Reply::Layout(_) => "layout",
        Reply::Compaction(_) => "compaction",
        Reply::Backup(_) => "backup",
        Reply::Producers(_) => "producers",
        Reply::Coordinator(_) => "coordinator",
        Reply::Cluster(_) => "cluster",
        Reply::Lineage(_) => "lineage",
        Reply::NotAppended { .. } => "not appended",
        Reply::Failed(Failure::Redirect(_)) => "elsewhere",
        Reply::Failed(Failure::Rejected(_)) => "rejected",
        Reply::Failed(Failure::Unavailable(_)) => "unavailable",
        Reply::Failed(Failure::Corrupt(_)) => "corrupt",
    }
}

fn reply_details(token: u64, reply: &Reply) -> [u64; 3] {
    match reply {
        Reply::Appended(a) => [token, a.start.seq_num, a.tail.seq_num],
        Reply::SessionOpened(id, _) | Reply::CipherMismatch(id, _) => [token, id.0, 0],
        Reply::Producers(producers) => [token, producers.len() as u64, 0],
        Reply::Backup(response) => [token, response.frames.len() as u64, 0],
        Reply::Tail(tail) | Reply::Located(_, tail) => [token, tail.seq_num, tail.timestamp],
        Reply::Read(read) => [token, read.next_seq_num, read.tail.seq_num],
        Reply::Watched(statuses) => [token, statuses.len() as u64, 0],
        Reply::Streams(streams, _) => [token, streams.len() as u64, 0],
        Reply::GroupStreams(streams, _) => [token, streams.len() as u64, 0],
        Reply::TokensRevoked(ids) => [token, ids.len() as u64, 0],
        Reply::StorageUsage(stored) => [token, stored.len() as u64, 0],
        Reply::Lease(lease) => [token, lease.as_ref().map_or(0, |l| l.generation), 0],
        Reply::LeaseHeld(lease) | Reply::LeaseAcquired(lease, _) => [token, lease.generation, 0],
        Reply::Layout(layout) => [token, layout.tail.seq_num, 0],
        Reply::Applied(index) | Reply::Trimmed(index) => [token, *index, 0],
        Reply::LeaseLost
        | Reply::CreateToken(_)
        | Reply::Coordinator(_)
        | Reply::Compaction(_)
        | Reply::Consumer(_)
        | Reply::Restoring(_) => [token, 0, 0],
        Reply::Stream(..) | Reply::StreamConfig(_) | Reply::Basin(..) | Reply::Done | Reply::Failed(_) => [token, 0, 0],
        Reply::Cluster(_) | Reply::Lineage(_) | Reply::NotAppended { .. } => [token, 0, 0],
    }
}

/// Lower and upper bounds, with wide margins, on the grace period in which a trim does not affect active readers.
const TRIM_GRACE_US_MIN: u64 = 5_000_000;
const TRIM_GRACE_US_MAX: u64 = 30_000_000;
/// Upper bound on the network delay of a request.
const NETWORK_DELAY_US_MAX: u64 = 100_000;
