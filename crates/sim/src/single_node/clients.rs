//! The client workload of the single-node simulation. Clients know only what replies have shown them, which is often
//! stale.

use std::sync::Arc;

use engine::event::{
    Append, Follow, Op, Read, ReadLimits, ReadStart, Reply, ReplyTo, Request, SessionId, StreamSpec, Target,
};
use model::config::{
    BasinConfig, BasinReconfiguration, Cipher, Patch, RetentionPolicy, StreamConfig, StreamReconfiguration,
};
use model::omitted_limits::OmittedLimits;
use model::{BasinId, Command, GroupId, Holder, NamePrefix, ShardId, Slot, StreamId};

use super::history_clients::call_of;
use super::in_flight::{AppendOptions, ClientRequestKind, PendingClientRequest, StreamRef, fencing_token};
use super::leases::ClientLeases;
use super::{NodeEvent, SingleNodeSim};
use crate::attempts::{LeaseOperation, SentAppend};
use crate::coverage::CoveragePoint;
use crate::payload::{self, BODY_BYTES_MIN, RecordSpec};

/// The clients' shared and possibly stale view of a stream.
#[derive(Debug, Clone, Default)]
pub(super) struct ClientStreamView {
    pub(super) tail: u64,
    pub(super) timestamp: u64,
    pub(super) token: String,
    pub(super) cipher: Option<Cipher>,
}

/// The behaviour of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientRole {
    /// Sends one request at a time, of any kind.
    Plain,
    /// Pipelines appends in sessions.
    Session,
    /// Reads a stream from some position and then follows it.
    Follower,
    /// Acts only when triggered, and then reads a few streams at once.
    OnDemand,
    /// Competes for a stream's lease and appends under it.
    Holder,
}

/// Client-side state of an append session.
#[derive(Debug, Clone)]
struct OpenSession {
    id: SessionId,
    /// Token of the request that opens the session.
    opened_by: u64,
    stream_ref: StreamRef,
    incarnation: Option<StreamId>,
    /// Index of the next input.
    next: u64,
    is_failed: bool,
}

/// One client.
#[derive(Debug)]
pub(super) struct SimClient {
    role: ClientRole,
    /// Tokens of the in-flight requests.
    pub(super) waiting: Vec<u64>,
    session: Option<OpenSession>,
    /// Position of a follower: stream, incarnation, next sequence number, and the time at which it got there.
    following: Option<(StreamRef, StreamId, u64, u64)>,
    /// Current and former lease of the client.
    pub(super) grants: ClientLeases,
    /// Arrival time of the client's last request. Requests on one connection stay in order.
    last_arrival_us: u64,
}

impl SimClient {
    pub(super) fn new(at: usize) -> Self {
        Self::with_role(match at % 5 {
            0 | 1 | 4 => ClientRole::Plain,
            2 => ClientRole::Session,
            _ => ClientRole::Follower,
        })
    }

    pub(super) fn on_demand() -> Self {
        Self::with_role(ClientRole::OnDemand)
    }

    pub(super) fn holder() -> Self {
        Self::with_role(ClientRole::Holder)
    }

    fn with_role(role: ClientRole) -> Self {
        let grants = ClientLeases::default();
        Self { role, waiting: Vec::new(), session: None, following: None, grants, last_arrival_us: 0 }
    }

    /// Resets the client after its connection is lost.
    pub(super) fn reset(&mut self) {
        self.waiting.clear();
        self.session = None;
        self.following = None;
    }
}

impl SingleNodeSim {
    /// Performs a client's next action.
    pub(super) fn act(&mut self, client: usize) {
        let node = 0;
        if self.clients_stopped {
            return;
        }
        if !self.nodes[node].is_up {
            let next_us = self.rng.between(50_000, 500_000);
            return self.schedule_client(client, next_us);
        }
        match self.clients[client].role {
            // This client acts again when it receives its reply.
            ClientRole::Plain => return self.act_plain(client),
            ClientRole::OnDemand => return self.read_random_streams(client),
            ClientRole::Session => self.act_session(client),
            ClientRole::Follower => self.act_follower(client),
            ClientRole::Holder => {
                let next_us = self.act_holder(client);
                return self.schedule_client(client, next_us);
            }
        }
        let next_us = self.think_us();
        self.schedule_client(client, next_us);
    }

    pub(super) fn schedule_client(&mut self, client: usize, after_us: u64) {
        self.schedule(self.now_us + after_us, 0, None, NodeEvent::Act(client));
    }

    pub(super) fn think_us(&mut self) -> u64 {
        let mean_us = self.profile.think_us;
        self.rng.delay_us(mean_us)
    }

    fn random_stream(&mut self) -> StreamRef {
        if self.rng.percent(12) {
            return self.random_recorded_stream();
        }
        let basins = self.profile.basins_count;
        let streams = self.streams.len();
        let skew = self.profile.skew;
        StreamRef { basin: self.rng.index(basins), stream: self.rng.skewed(streams, skew) }
    }

    pub(super) const fn view_index(&self, stream_ref: StreamRef) -> usize {
        stream_ref.basin * self.streams.len() + stream_ref.stream
    }

    fn random_spec(&mut self) -> StreamSpec {
        let at = self.rng.index(self.profile.configs.len());
        let cipher = self.rng.index(self.profile.ciphers.len());
        StreamSpec {
            config: Arc::clone(&self.profile.configs[at]),
            cipher: self.profile.ciphers[cipher].map(Into::into),
        }
    }

    /// Resolves a stream as a worker would now. Returns `None` if the basin does not exist.
    pub(super) fn target(&self, stream_ref: StreamRef) -> Option<Target> {
        let basin = &self.basins[stream_ref.basin];
        let info = self.nodes[0].basins.get(basin)?;
        let stream = self.streams[stream_ref.stream].clone();
        let group = self.profile.routes.group(Slot::of(basin, &stream));
        Some(Target {
            group,
            basin_id: info.id,
            basin: basin.clone(),
            stream,
            stream_id: None,
            create_token: model::claim::CreateToken::default(),
            holder: Holder::ANONYMOUS,
        })
    }

    fn read_random_streams(&mut self, client: usize) {
        for _ in 0..3 {
            let stream_ref = self.random_stream();
            if let Some(target) = self.target(stream_ref) {
                self.read(client, target);
            }
        }
    }

    fn act_plain(&mut self, client: usize) {
        let stream_ref = self.random_stream();
        let Some(target) = self.target(stream_ref) else {
            return self.create_basin(client, stream_ref.basin);
        };
        if self.cleanup_budget > 0 && self.rng.percent(70) {
            self.cleanup_budget -= 1;
            let (stream_ref, target) = self.oldest_stream().unwrap_or((stream_ref, target));
            return self.free_log_space(client, stream_ref, target);
        }
        if self.profile.has_busy_basins && !self.is_recorded(stream_ref) && self.rng.one_in(8) {
            return self.act_on_basin(client, stream_ref.basin);
        }
        if self.is_recorded(stream_ref) && !self.stream_exists(&target) {
            let spec = StreamSpec { config: Arc::clone(&self.profile.history_config), cipher: None };
            let op = Op::CreateStream { target, spec, request_key: None };
            return self.send_request(client, op, Some(stream_ref), ClientRequestKind::CreateStream);
        }
        // Recorded streams get only appends and reads.
        let roll = self.rng.below(if self.is_recorded(stream_ref) { 850 } else { 1000 });
        match roll {
            0..630 => self.append(client, stream_ref, target, None),
            630..660 => self.fence(client, stream_ref, target),
            660..700 => self.trim(client, stream_ref, target),
            700..780 => self.read(client, target),
            780..850 => {
                let create = self.rng.one_in(8).then(|| self.random_spec());
                self.send_request(
                    client,
                    Op::CheckTail { target, create },
                    Some(stream_ref),
                    ClientRequestKind::CheckTail,
                );
            }
            850..880 => {
                let spec = self.random_spec();
                let request_key = self.rng.one_in(3).then_some(stream_ref.stream as u64);
                self.send_request(
                    client,
                    Op::CreateStream { target, spec, request_key },
                    Some(stream_ref),
                    ClientRequestKind::CreateStream,
                );
            }
            880..900 => {
                let spec = self.random_spec();
                self.send_request(
                    client,
                    Op::EnsureStream { target, spec, omitted: OmittedLimits::NONE },
                    Some(stream_ref),
                    ClientRequestKind::EnsureStream,
                );
            }
            900..920 => {
                let change = self.random_reconfiguration();
                let defaults = StreamConfig::default();
                self.send_request(
                    client,
                    Op::ReconfigureStream { target, change: Box::new(change), defaults },
                    Some(stream_ref),
                    ClientRequestKind::Reconfigure,
                );
            }
            920..945 => self.send_request(
                client,
                Op::GetStreamConfig { target },
                Some(stream_ref),
                ClientRequestKind::GetConfig,
            ),
            945..970 => self.send_request(
                client,
                Op::DeleteStream { target },
                Some(stream_ref),
                ClientRequestKind::DeleteStream,
            ),
            970..980 => self.list(client, target.basin_id),
            980..988 => self.act_on_lease(client, stream_ref, target),
            _ => self.act_on_basin(client, stream_ref.basin),
        }
    }

    fn stream_exists(&self, target: &Target) -> bool {
        let shard = self.profile.shard_of(target.group);
        let oracle = &self.nodes[0].shards[usize::from(shard.0)].oracle;
        oracle.group(target.group).is_some_and(|g| g.stream_by_name(target.basin_id, &target.stream).is_some())
    }

    fn random_reconfiguration(&mut self) -> StreamReconfiguration {
        let retention = match self.rng.below(4) {
            0 => Patch::Keep,
            1 => Patch::Clear,
            _ => Patch::Set(RetentionPolicy::AgeSecs(self.rng.between(1, 60))),
        };
        let min_age = if self.rng.one_in(3) { Patch::Set(self.rng.below(10)) } else { Patch::Keep };
        StreamReconfiguration { retention, delete_on_empty_min_age_secs: min_age, ..StreamReconfiguration::default() }
    }

    fn create_basin(&mut self, client: usize, basin: usize) {
        let basin = self.basins[basin].clone();
        let config = BasinConfig { create_stream_on_append: true, ..BasinConfig::default() };
        let request_key = self.rng.one_in(2).then_some(7);
        self.send_request(
            client,
            Op::CreateBasin { basin: basin.clone(), config, request_key, holder: Holder::ANONYMOUS },
            None,
            ClientRequestKind::CreateBasin(basin),
        );
    }

    pub(super) fn act_on_basin(&mut self, client: usize, basin: usize) {
        let basin = self.basins[basin].clone();
        match self.rng.below(8) {
            // Deleting a basin deletes all its streams, so do it rarely in runs with many streams.
            0 if !self.profile.has_many_streams || self.rng.one_in(20) => self.send_request(
                client,
                Op::DeleteBasin { basin: basin.clone() },
                None,
                ClientRequestKind::DeleteBasin(basin),
            ),
            4..6 => self.act_on_token(client),
            1..4 => {
                let config = BasinConfig { create_stream_on_read: self.rng.one_in(2), ..BasinConfig::default() };
                self.send_request(
                    client,
                    Op::EnsureBasin { basin: basin.clone(), config, holder: Holder::ANONYMOUS },
                    None,
                    ClientRequestKind::EnsureBasin(basin),
                );
            }
            _ => {
                let change = BasinReconfiguration {
                    create_stream_on_read: Some(self.rng.one_in(2)),
                    ..BasinReconfiguration::default()
                };
                let kind = ClientRequestKind::ReconfigureBasin(basin.clone());
                self.send_request(client, Op::ReconfigureBasin { basin, change }, None, kind);
            }
        }
    }

    /// Sends changes just as a checkpoint starts, to test that in-flight changes are kept out of it.
    pub(super) fn race_with_checkpoint(&mut self) {
        if self.clients_stopped {
            return;
        }
        let on_demand_client = self.profile.clients_count;
        let basins_count = self.profile.basins_count;
        let basin = self.rng.index(basins_count);
        if self.profile.has_busy_basins {
            self.act_on_basin(on_demand_client, basin);
            self.act_on_token(on_demand_client);
        }
        if self.profile.holders_count > 0 {
            self.contend_for_leases(on_demand_client, basin);
        }
    }

    /// Lists streams on one shard. A worker would query all shards, but one suffices here.
    fn list(&mut self, client: usize, basin_id: BasinId) {
        let shards = self.profile.placement.shards_count;
        let shard = ShardId(u16::try_from(self.rng.below(u64::from(shards))).expect("few shards"));
        let prefix = NamePrefix::empty();
        let start_after = NamePrefix::empty();
        let op = Op::ListStreams { basin_id, prefix, start_after, limit: 1000 };
        self.send(client, 0, shard, op, None, ClientRequestKind::List(basin_id, shard));
    }

    /// Returns the stream with the oldest records in any log.
    fn oldest_stream(&self) -> Option<(StreamRef, Target)> {
        let streams = self.nodes[0].shards.iter().flat_map(|sim_shard| sim_shard.oracle.streams());
        let (_, _, oldest) = streams
            .filter(|(_, _, s)| s.deleted_ms.is_none())
            .min_by_key(|(_, _, s)| s.batches.front().map_or(u64::MAX, |b| b.lsn.0))?;
        let basin =
            self.basins.iter().position(|b| self.nodes[0].basins.get(b).is_some_and(|i| i.id == oldest.basin))?;
        let stream_ref = StreamRef { basin, stream: self.streams.iter().position(|s| *s == oldest.name)? };
        self.target(stream_ref).map(|target| (stream_ref, target))
    }

    /// Frees log space as an operator would, by trimming or deleting a stream.
    fn free_log_space(&mut self, client: usize, stream_ref: StreamRef, target: Target) {
        if self.rng.percent(25) && !self.is_recorded(stream_ref) {
            return self.send_request(
                client,
                Op::DeleteStream { target },
                Some(stream_ref),
                ClientRequestKind::DeleteStream,
            );
        }
        // The trim point is beyond every tail. It is also unique, because it identifies this single-command batch.
        let all = (u64::MAX >> 1) - self.last_token;
        self.append_records(client, stream_ref, target, &[RecordSpec::Trim(all)], AppendOptions::default());
    }

    fn trim(&mut self, client: usize, stream_ref: StreamRef, target: Target) {
        let tail = self.client_views[self.view_index(stream_ref)].tail;
        let up_to = self.rng.below(tail + 2);
        let timestamp = Some(self.client_views[self.view_index(stream_ref)].timestamp);
        let specs =
            [RecordSpec::Data(20, timestamp), RecordSpec::Trim(up_to), RecordSpec::Data(BODY_BYTES_MIN, timestamp)];
        let specs = if self.rng.one_in(2) { &specs[..2] } else { &specs[1..] };
        self.append_records(client, stream_ref, target, specs, AppendOptions::default());
    }

    pub(super) fn fence(&mut self, client: usize, stream_ref: StreamRef, target: Target) {
        // Each fence sets a unique token so that the active fence can be identified. Some fences clear the token.
        let token = if self.rng.one_in(5) { String::new() } else { format!("t{}", self.last_token + 1) };
        let guard = self.rng.one_in(2).then(|| self.client_views[self.view_index(stream_ref)].token.clone());
        let options = AppendOptions { fencing_token: guard, create: true, ..AppendOptions::default() };
        if token.is_empty() || self.rng.one_in(3) {
            let specs = [RecordSpec::Fence(&token), RecordSpec::Data(BODY_BYTES_MIN, Some(0))];
            return self.append_records(client, stream_ref, target, &specs, options);
        }
        self.append_records(client, stream_ref, target, &[RecordSpec::Fence(&token)], options);
    }

    fn append(&mut self, client: usize, stream_ref: StreamRef, target: Target, session: Option<(SessionId, u64)>) {
        let view = self.client_views[self.view_index(stream_ref)].clone();
        let mut options = AppendOptions { create: self.rng.percent(70), session, ..AppendOptions::default() };
        match self.rng.below(10) {
            0 | 1 => options.match_seq_num = Some(view.tail),
            2 => options.match_seq_num = Some(view.tail.saturating_sub(self.rng.below(3))),
            3 => options.fencing_token = Some(view.token.clone()),
            4 if self.rng.one_in(2) => options.fencing_token = Some("stale".to_owned()),
            5 => {
                options.match_seq_num = Some(view.tail);
                options.fencing_token = Some(view.token.clone());
            }
            _ => {}
        }
        let records_max = self.profile.records_max;
        let bytes_max = self.profile.record_bytes_max;
        let mut specs = Vec::new();
        if self.profile.has_large_batches && self.rng.one_in(30) {
            self.coverage.point(CoveragePoint::LargeBatch);
            let bytes = 250_000 + self.rng.index(90_000);
            specs.extend((0..3).map(|_| RecordSpec::Data(bytes, Some(view.timestamp))));
        } else if self.profile.has_bursts && self.rng.one_in(4) {
            let bytes = self.profile.extent_bytes_max / 3 - self.rng.index(4 << 10);
            specs.push(RecordSpec::Data(bytes.min(300_000), Some(view.timestamp)));
        } else {
            let available = self.profile.extent_bytes_max - (12 << 10);
            let record_bytes = (available / 2 / records_max - 64).min(bytes_max).max(BODY_BYTES_MIN);
            let omits_timestamps = self.rng.one_in(6);
            for _ in 0..=self.rng.index(records_max) {
                let bytes = BODY_BYTES_MIN + self.rng.index(record_bytes - BODY_BYTES_MIN + 1);
                let timestamp = match self.rng.below(8) {
                    0 if omits_timestamps => None,
                    1 => Some(view.timestamp + self.rng.below(5_000)),
                    _ => Some(view.timestamp),
                };
                specs.push(RecordSpec::Data(bytes, timestamp));
            }
        }
        self.append_records(client, stream_ref, target, &specs, options);
    }

    /// Returns the cipher that clients believe the stream to have. They learn it by trial and error.
    fn presumed_cipher(&mut self, stream_ref: StreamRef) -> Option<Cipher> {
        let is_wrong = !self.is_recorded(stream_ref) && self.rng.one_in(40);
        let at = self.rng.index(self.profile.ciphers.len());
        if is_wrong { self.profile.ciphers[at] } else { self.client_views[self.view_index(stream_ref)].cipher }
    }

    pub(super) fn append_records(
        &mut self,
        client: usize,
        stream_ref: StreamRef,
        target: Target,
        specs: &[RecordSpec<'_>],
        options: AppendOptions,
    ) {
        let attempt = self.last_token + 1;
        let batch = payload::batch(attempt, specs, Some(self.client_views[self.view_index(stream_ref)].timestamp));
        let cipher = self.presumed_cipher(stream_ref);
        let batch = payload::encrypt(&batch, cipher).with_key_check(cipher.map(|_| payload::key_check(attempt)));
        let lone_command = match specs {
            [RecordSpec::Fence(token)] => Some(Command::Fence(fencing_token(token))),
            [RecordSpec::Trim(up_to)] => Some(Command::Trim(*up_to)),
            _ => None,
        };
        let sent = SentAppend {
            records_count: u32::try_from(specs.len()).expect("at most 1000"),
            lone_command,
            basin: target.basin_id,
            stream: target.stream.clone(),
            match_seq_num: options.match_seq_num,
            fencing_token: options.fencing_token.clone(),
            session: options.session,
            log_position: None,
        };
        let sets_token = specs.iter().rev().find_map(|record_spec| match record_spec {
            RecordSpec::Fence(token) => Some((*token).to_owned()),
            RecordSpec::Data(..) | RecordSpec::Trim(_) => None,
        });
        let create = options.create.then(|| self.random_spec());
        let append = Append {
            match_seq_num: options.match_seq_num,
            fencing_token: options.fencing_token.as_deref().map(fencing_token),
            create,
            session: options.session.map(|(session, _)| session),
            ..Append::new(target, batch)
        };
        self.attempts.send(attempt, sent);
        let kind = ClientRequestKind::Append { sets_token, fencing_token: options.fencing_token, cipher };
        self.send_request(client, Op::Append(append), Some(stream_ref), kind);
    }

    fn read(&mut self, client: usize, target: Target) {
        let stream_ref = StreamRef {
            basin: self.basins.iter().position(|b| *b == target.basin).expect("the basin is part of the workload"),
            stream: self.streams.iter().position(|s| *s == target.stream).expect("the stream is part of the workload"),
        };
        let view = self.client_views[self.view_index(stream_ref)].clone();
        let start = match self.rng.below(6) {
            0 | 1 => ReadStart::SeqNum(0),
            2 => ReadStart::SeqNum(self.rng.below(view.tail + 2)),
            3 => ReadStart::TailOffset(self.rng.below(20)),
            4 => ReadStart::Timestamp(view.timestamp.saturating_sub(self.rng.below(10_000))),
            _ => ReadStart::Timestamp(view.timestamp),
        };
        let limits = ReadLimits {
            count: self.rng.percent(75).then(|| self.rng.below(30)),
            bytes: self.rng.one_in(5).then(|| self.rng.below(20_000)),
            until: self.rng.one_in(8).then_some(view.timestamp),
            batches: if self.rng.percent(75) { 1 } else { 1 + self.rng.index(4) },
            ..ReadLimits::default()
        };
        let clamp = self.rng.one_in(2);
        let may_follow = self.rng.one_in(2);
        let create = self.rng.one_in(10).then(|| self.random_spec());
        let op = Op::Read(Read { target, create, start, clamp, may_follow, is_continuation: false, limits });
        self.send_request(client, op, Some(stream_ref), ClientRequestKind::Read { start, clamp, may_follow, limits });
    }

    fn act_session(&mut self, client: usize) {
        if self.clients[client].waiting.len() >= SESSION_INPUTS_MAX {
            return;
        }
        let Some(mut session) = self.clients[client].session.clone() else {
            return self.open_session(client);
        };
        let Some(incarnation) = session.incarnation else { return };
        let should_end = session.is_failed || self.rng.one_in(40);
        let Some(target) = self.target(session.stream_ref).filter(|_| !should_end) else {
            return self.end_session(client, &session);
        };
        let target = Target { stream_id: Some(incarnation), ..target };
        // Occasionally send enough to have several extents in flight, or to make appends wait for space.
        let inputs = match (self.profile.has_bursts && self.rng.one_in(6), self.rng.one_in(8)) {
            (true, _) => 16,
            (false, true) => SESSION_INPUTS_MAX as u64,
            (false, false) => self.rng.between(1, 3),
        };
        for _ in 0..inputs {
            self.append(client, session.stream_ref, target.clone(), Some((session.id, session.next)));
            session.next += 1;
        }
        self.clients[client].session = Some(session);
    }

    fn open_session(&mut self, client: usize) {
        let stream_ref = self.random_stream();
        let Some(target) = self.target(stream_ref) else { return };
        self.last_session += 1;
        let id = SessionId { worker: 0, number: self.last_session };
        self.clients[client].session = Some(OpenSession {
            id,
            opened_by: self.last_token + 1,
            stream_ref,
            incarnation: None,
            next: 0,
            is_failed: false,
        });
        let create = self.rng.percent(70).then(|| self.random_spec());
        self.send_request(client, Op::OpenSession { target, create }, Some(stream_ref), ClientRequestKind::OpenSession);
    }

    fn end_session(&mut self, client: usize, session: &OpenSession) {
        self.clients[client].session = None;
        let Some(target) = self.target(session.stream_ref) else { return };
        let shard = self.profile.shard_of(target.group);
        // Inputs may still be in flight, and this request stays behind them. The session number is never reused.
        self.send(client, 0, shard, Op::EndSession(session.id), None, ClientRequestKind::NoReply);
    }

    fn act_follower(&mut self, client: usize) {
        if let [token] = self.clients[client].waiting[..] {
            // The follower is waiting, and occasionally cancels.
            if self.pending.get(&token).is_some_and(|p| matches!(p.kind, ClientRequestKind::Follow { .. }))
                && self.rng.one_in(3)
            {
                let shard = self.pending[&token].shard;
                self.send(client, 0, shard, Op::CancelFollow(token), None, ClientRequestKind::NoReply);
            }
            return;
        }
        let Some((stream_ref, stream, next, reached_us)) = self.clients[client].following else {
            let stream_ref = self.random_stream();
            let Some(target) = self.target(stream_ref) else { return };
            let start = if self.rng.one_in(2) { ReadStart::TailOffset(0) } else { ReadStart::SeqNum(0) };
            let limits = ReadLimits { batches: 2, ..ReadLimits::default() };
            let op = Op::Read(Read::new(target, start, limits));
            return self.send_request(
                client,
                op,
                Some(stream_ref),
                ClientRequestKind::Read { start, clamp: true, may_follow: true, limits },
            );
        };
        let Some(target) = self.target(stream_ref) else {
            self.clients[client].following = None;
            return;
        };
        let target = Target { stream_id: Some(stream), ..target };
        let limits = ReadLimits { batches: 2, ..ReadLimits::default() };
        let follow = Follow { target, from_seq_num: next, limits };
        self.send_request(
            client,
            Op::Follow(follow),
            Some(stream_ref),
            ClientRequestKind::Follow { from: next, reached_us, limits },
        );
    }

    /// Sends a request to the shard of its target group. Basins are on shard 0.
    pub(super) fn send_request(
        &mut self,
        client: usize,
        mut op: Op,
        stream_ref: Option<StreamRef>,
        kind: ClientRequestKind,
    ) {
        let recorded_stream = stream_ref.filter(|stream_ref| self.is_recorded(*stream_ref));
        if recorded_stream.is_some() {
            disable_auto_create(&mut op);
        }
        let call = recorded_stream.and_then(|stream_ref| call_of(&op).map(|call| (stream_ref, call)));
        let group = op.group().unwrap_or(GroupId::METADATA);
        let shard = self.profile.shard_of(group);
        if let Some((stream_ref, call)) = call {
            self.record_start(client, self.last_token + 1, stream_ref, call);
        }
        self.send(client, 0, shard, op, stream_ref, kind);
    }

    fn send(
        &mut self,
        client: usize,
        node: usize,
        shard: ShardId,
        op: Op,
        stream_ref: Option<StreamRef>,
        kind: ClientRequestKind,
    ) {
        self.last_token += 1;
        let token = self.last_token;
        self.counts.operations += 1;
        let delay_us = self.rng.between(10, 300);
        let at_us = (self.now_us + delay_us).max(self.clients[client].last_arrival_us);
        self.clients[client].last_arrival_us = at_us;
        if kind != ClientRequestKind::NoReply {
            self.clients[client].waiting.push(token);
            let pending = PendingClientRequest::new(client, shard, &op, stream_ref, kind, self.now_us);
            self.register(token, pending);
        }
        let arrived_us = self.nodes[node].clock.now(self.now_us).mono_us;
        let request = Request { reply_to: ReplyTo { worker: 0, token }, arrived_us, forwarded_by: None, op };
        self.schedule_after(at_us - self.now_us, node, NodeEvent::Arrive(shard, Box::new(request)));
    }

    /// Delivers a reply to its client.
    pub(super) fn deliver_reply(&mut self, pending: &PendingClientRequest, token: u64, reply: &Reply) {
        let client = pending.client;
        self.clients[client].waiting.retain(|t| *t != token);
        if let Some(stream_ref) = pending.stream_ref {
            self.update_view(stream_ref, pending, reply);
        }
        let is_failed = matches!(reply, Reply::Failed(_) | Reply::CipherMismatch(..));
        match self.clients[client].role {
            ClientRole::Plain => {
                let next_us = self.think_us();
                self.schedule_client(client, next_us);
            }
            ClientRole::OnDemand => {}
            ClientRole::Holder => {
                let stream_ref = pending.stream_ref.expect("a lease holder only sends stream requests");
                self.clients[client].grants.on_reply(stream_ref, &pending.kind, reply);
            }
            ClientRole::Session => match (&mut self.clients[client].session, reply) {
                // Ignore replies that belong to an earlier session.
                (Some(session), _) if session.opened_by > token => {}
                (Some(session), Reply::SessionOpened(id, _)) => session.incarnation = Some(*id),
                (Some(session), _) if session.incarnation.is_none() => self.clients[client].session = None,
                (Some(session), _) => session.is_failed |= is_failed,
                (None, _) => {}
            },
            ClientRole::Follower => {
                let now_us = self.now_us;
                self.clients[client].following = match (reply, pending.stream_ref) {
                    (Reply::Read(read), Some(stream_ref)) if !read.done => {
                        Some((stream_ref, read.stream, read.next_seq_num, now_us))
                    }
                    _ => None,
                };
            }
        }
    }

    /// Resets all connections after a crash, and wakes the clients that were waiting for a reply.
    pub(super) fn reset_clients(&mut self) {
        for client in 0..self.clients.len() {
            let was_waiting = !self.clients[client].waiting.is_empty();
            self.clients[client].reset();
            if was_waiting && self.clients[client].role == ClientRole::Plain {
                let next_us = self.rng.between(1_000, 300_000);
                self.schedule_client(client, next_us);
            }
        }
    }

    fn update_view(&mut self, stream_ref: StreamRef, pending: &PendingClientRequest, reply: &Reply) {
        let at = self.view_index(stream_ref);
        let view = &mut self.client_views[at];
        match reply {
            Reply::Appended(appended) => {
                view.tail = appended.tail.seq_num;
                view.timestamp = appended.tail.timestamp;
                if let ClientRequestKind::Append { sets_token: Some(token), .. } = &pending.kind {
                    view.token.clone_from(token);
                }
            }
            Reply::Lease(Some(_)) => {
                if let ClientRequestKind::Lease(LeaseOperation::Acquire { token, .. }) = &pending.kind {
                    view.token.clone_from(token);
                }
            }
            Reply::CipherMismatch(_, cipher) | Reply::SessionOpened(_, cipher) => {
                view.cipher = cipher.map(|it| it.cipher)
            }
            Reply::Read(read) => view.cipher = read.cipher.map(|it| it.cipher),
            Reply::Tail(tail) => {
                view.tail = tail.seq_num;
                view.timestamp = tail.timestamp;
            }
            Reply::Failed(model::Failure::Rejected(model::Rejected::SeqNumMismatch(next))) => view.tail = *next,
            Reply::Failed(model::Failure::Rejected(model::Rejected::FencingTokenMismatch(token))) => {
                token.as_str().clone_into(&mut view.token);
            }
            _ => {}
        }
    }
}

/// Disables the automatic creation of a missing stream.
fn disable_auto_create(op: &mut Op) {
    match op {
        Op::Append(Append { create, .. })
        | Op::OpenSession { create, .. }
        | Op::CheckTail { create, .. }
        | Op::Read(Read { create, .. }) => *create = None,
        _ => {}
    }
}

/// Maximum number of in-flight session inputs before the client waits.
const SESSION_INPUTS_MAX: usize = 8;
