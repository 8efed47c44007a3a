//! The writer of the streams that consumers and subscriptions follow. It never retries, and few of its replies matter.

use std::ops::Range;
use std::sync::Arc;

use engine::event::{Append, Op, Reply, StreamSpec, Target};
use model::claim::CreateToken;
use model::{GroupId, Holder, Slot, StreamName};

use super::{Caller, ConsumerWorkload, TICK_US};
use crate::cluster::Cluster;
use crate::payload::{self, Attempt, BODY_BYTES_MIN, RecordSpec};
use crate::violation::ScenarioViolation;

/// The context of an append.
#[derive(Debug, Clone, Copy)]
pub(super) struct AppendCall {
    /// The index of the stream's name.
    stream: usize,
    group: GroupId,
    attempt: Attempt,
    sent_us: u64,
}

impl ConsumerWorkload {
    pub(super) fn write_idle_streams(&mut self, cluster: &mut Cluster) -> Result<(), ScenarioViolation> {
        for stream in IDLE {
            let (call, op) = self.next_append(cluster, stream);
            let reply = cluster.send_with_retries(&op)?;
            self.on_append_reply(call, &reply)?;
        }
        Ok(())
    }

    pub(super) fn drive_writer(&mut self, cluster: &mut Cluster) {
        if cluster.has_faults {
            self.writes_until_us = cluster.now_us + LAST_WRITES_US;
        }
        if cluster.now_us >= self.writes_until_us {
            return;
        } else if cluster.now_us + TICK_US >= self.writes_until_us {
            return self.write_last_appends(cluster);
        } else if !self.rng.one_in(4) {
            return;
        }
        let stream = self.rng.skewed(IDLE.start, 1);
        if let Some(&key) = self.streams.get(&stream).filter(|_| stream >= FIRST_DELETED && self.rng.one_in(20)) {
            self.history.stream(key).may_be_deleted = true;
            let target = Target { stream_id: Some(key.1), ..self.target(cluster, stream) };
            if let Some(node) = self.pick_node(cluster) {
                cluster.submit_and_forget(node, Op::DeleteStream { target });
            }
        } else {
            let (call, op) = self.next_append(cluster, stream);
            self.submit(cluster, Caller::Writer(call), op);
        }
    }

    /// Appends to each stream a few times at once, so that the last append often arrives during a turn. No later append
    /// then reminds the group of that stream.
    fn write_last_appends(&mut self, cluster: &mut Cluster) {
        for stream in (0..IDLE.start).cycle().take(3 * IDLE.start) {
            let (call, op) = self.next_append(cluster, stream);
            self.submit(cluster, Caller::Writer(call), op);
        }
    }

    /// Returns an append that creates its stream if necessary, or one that also trims a known stream.
    fn next_append(&mut self, cluster: &mut Cluster, stream: usize) -> (AppendCall, Op) {
        let mut target = self.target(cluster, stream);
        let attempt = cluster.next_token(0);
        let call = AppendCall { stream, group: target.group, attempt, sent_us: cluster.now_us };
        let mut parts = vec![RecordSpec::Data(BODY_BYTES_MIN + self.rng.index(200), None); 1 + self.rng.index(3)];
        let mut create = Some(StreamSpec { config: Arc::default(), cipher: None });
        if let Some(&key) = self.streams.get(&stream).filter(|_| self.rng.one_in(15)) {
            let retained = if stream == 0 { BUSIEST_RETAINED } else { self.rng.below(20) };
            let history = self.history.stream(key);
            let up_to = history.acked_end.saturating_sub(retained);
            history.trimmed = history.trimmed.max(up_to);
            parts.push(RecordSpec::Trim(up_to));
            target.stream_id = Some(key.1);
            create = None;
        }
        (call, Op::Append(Append { create, ..Append::new(target, payload::batch(attempt, &parts, None)) }))
    }

    pub(super) fn on_append_reply(&mut self, call: AppendCall, reply: &Reply) -> Result<(), ScenarioViolation> {
        let Reply::Appended(appended) = reply else { return Ok(()) };
        let key = (call.group, appended.stream);
        self.streams.insert(call.stream, key);
        self.history.stream(key).on_acknowledged(name_of(call.stream), call.attempt, call.sent_us, appended)
    }

    fn target(&self, cluster: &Cluster, stream: usize) -> Target {
        let basin = self.basin.name.clone();
        let stream = StreamName::try_from(name_of(stream).as_str()).expect("valid");
        let group = cluster.routes.group(Slot::of(&basin, &stream));
        Target {
            group,
            basin_id: self.basin.id,
            basin,
            stream,
            stream_id: None,
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        }
    }
}

fn name_of(stream: usize) -> String {
    format!("{}{stream}", if stream.is_multiple_of(2) { 'a' } else { 'b' })
}

/// The streams that are written only once, so that only a scan finds them. Lower indexes are busier.
const IDLE: Range<usize> = 9..12;
/// The first stream that is sometimes deleted.
const FIRST_DELETED: usize = 3;
/// The records that trims leave in the busiest stream, so that a new consumer needs many turns for it.
const BUSIEST_RETAINED: u64 = 300;
const LAST_WRITES_US: u64 = 3_000_000;
