//! Tests of the forwarder, with a topology that each test changes by hand.

use bytes::Bytes;
use model::claim::CreateToken;
use model::config::MeteredClass;
use model::record::Span;
use model::writer::{AppendWriter, WriterTag};
use model::{BasinId, BatchBuilder, Holder, Position, StreamId};

use super::*;
use crate::event::{Appended, Target};

const ME: NodeId = NodeId(1);
const OLD: NodeId = NodeId(2);
const NEW: NodeId = NodeId(3);
const GROUP: GroupId = GroupId(5);
const SESSION: Option<SessionId> = Some(SessionId { worker: 0, number: 9 });
const SECOND_US: u64 = 1_000_000;

struct View {
    leader: Option<NodeId>,
    has_replica: bool,
}

impl Topology for View {
    fn leader_of(&self, _: GroupId) -> Option<NodeId> {
        self.leader
    }

    fn term(&self, _: GroupId) -> u64 {
        7
    }

    fn has_replica(&self, _: GroupId) -> bool {
        self.has_replica
    }

    fn map(&self) -> ClusterMap {
        ClusterMap::default()
    }

    fn feature_level(&self) -> FeatureLevel {
        FeatureLevel::PREVIOUS
    }
}

/// An output, without the details that no test needs.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Sent(NodeId),
    Queried(NodeId),
    Acknowledged,
    Failed(Unavailable),
}

use Seen::{Acknowledged, Failed, Queried, Sent};

/// A node without a replica of the group that `OLD` leads.
struct Rig {
    forwarder: Forwarder,
    view: View,
    now: Now,
}

impl Rig {
    fn new() -> Self {
        let view = View { leader: Some(OLD), has_replica: false };
        Self { forwarder: Forwarder::new(ME, 0), view, now: Now::default() }
    }

    /// Returns a node whose append with token 1 has lost its connection, and whose query has reached `NEW`.
    fn with_query() -> Self {
        let mut rig = Self::new();
        rig.send(1, append(None));
        rig.view.leader = Some(NEW);
        assert_eq!(rig.disconnect(OLD, Disconnect::Lost), [Queried(NEW)]);
        rig
    }

    fn send(&mut self, token: u64, op: Op) -> Vec<Seen> {
        let to = self.forwarder.route(&self.view, &op).expect("another node leads");
        self.forwarder.send(self.now, &self.view, to, token, op).expect("few requests are open");
        self.outputs()
    }

    fn respond(&mut self, from: NodeId, reply: Reply) -> Vec<Seen> {
        self.forwarder.on_response(self.now, &self.view, from, 1, reply);
        self.outputs()
    }

    fn disconnect(&mut self, node: NodeId, disconnect: Disconnect) -> Vec<Seen> {
        self.forwarder.on_disconnect(self.now, &self.view, node, RequestKind::Other, disconnect);
        self.outputs()
    }

    fn tick(&mut self, count: u32) -> Vec<Seen> {
        for _ in 0..count {
            self.now.mono_us += TICK_US;
            self.forwarder.tick(self.now, &self.view);
        }
        self.outputs()
    }

    fn outputs(&mut self) -> Vec<Seen> {
        let seen = |output| match output {
            Output::Send(to, _, PeerFrame::Request(_, Op::ResolveForwarded(_))) => Queried(to),
            Output::Send(to, ..) => Sent(to),
            Output::Query(..) => Queried(ME),
            Output::Reply(_, Reply::Appended(_)) => Acknowledged,
            Output::Reply(_, Reply::Failed(Failure::Unavailable(reason))) => Failed(reason),
            Output::Reply(_, reply) => panic!("unexpected reply: {reply:?}"),
        };
        std::iter::from_fn(|| self.forwarder.poll()).map(seen).collect()
    }
}

fn target() -> Target {
    let basin = "some-basin".try_into().expect("valid");
    let stream = "s".try_into().expect("valid");
    Target {
        group: GROUP,
        basin_id: BasinId(1),
        basin,
        stream,
        stream_id: None,
        create_token: CreateToken::default(),
        holder: Holder::ANONYMOUS,
    }
}

fn append(session: Option<SessionId>) -> Op {
    let mut builder = BatchBuilder::new(Bytes::from_static(b"body"));
    builder.push(None, Span::new(0, 0).expect("small"), Span::new(0, 4).expect("small")).expect("valid");
    Op::Append(Append { session, ..Append::new(target(), builder.finish().expect("valid")) })
}

fn appended() -> Reply {
    let at = Position::ZERO;
    let stream = StreamId(1);
    Reply::Appended(Appended {
        start: at,
        end: at,
        tail: at,
        trim_point: 0,
        stream,
        class: MeteredClass::Native,
        is_repeat: false,
        times: AppendTimes::default(),
    })
}

#[test]
fn the_new_leader_acknowledges_an_append_of_the_lost_one() {
    let mut rig = Rig::with_query();
    assert_eq!(rig.respond(NEW, appended()), [Acknowledged]);
    assert!(rig.forwarder.is_idle());
}

#[test]
fn the_outcome_of_an_idempotent_append_is_left_to_its_retry() {
    let Op::Append(plain) = append(None) else { panic!("it is an append") };
    let writer = AppendWriter { tag: WriterTag::new(1, 0, 0, 0).expect("valid"), known_tail: 0 };
    let key = model::KeyedBatch { key: model::IdempotencyKey([1; 16]), fingerprint: 2 };
    for (writer, key) in [(Some(writer), None), (None, Some(key))] {
        let identity = crate::event::AppendIdentity { writer, key, epoch: None }.boxed();
        let mut rig = Rig::new();
        rig.send(1, Op::Append(Append { identity, ..plain.clone() }));
        rig.view.leader = Some(NEW);
        assert_eq!(rig.tick(STALE_TICKS), [Failed(Unavailable::LeaderUnreachable)]);
    }
}

#[test]
fn an_append_has_failed_only_if_the_cache_is_older_than_the_append() {
    for (complete_for_us, reason) in
        [(2 * SECOND_US, Unavailable::NotLeader), (SECOND_US, Unavailable::LeaderUnreachable)]
    {
        let mut rig = Rig::with_query();
        assert_eq!(rig.tick(10), []);
        let mut seen = rig.respond(NEW, Reply::NotAppended { complete_for_us });
        seen.extend(rig.tick(1));
        assert_eq!(seen, [Failed(reason)]);
    }
}

#[test]
fn a_suspended_machine_does_not_take_an_old_append_for_a_new_one() {
    let mut rig = Rig::with_query();
    rig.now.wall_ms += 60_000;
    assert_eq!(rig.respond(NEW, Reply::NotAppended { complete_for_us: SECOND_US }), []);
    assert_eq!(rig.tick(1), [Failed(Unavailable::LeaderUnreachable)]);
}

#[test]
fn the_leader_is_queried_if_the_local_replica_does_not_know() {
    let mut rig = Rig::new();
    rig.send(1, append(None));
    rig.view = View { leader: Some(NEW), has_replica: true };
    assert_eq!(rig.disconnect(OLD, Disconnect::Lost), [Queried(ME)]);
    assert_eq!(rig.respond(ME, failed(Unavailable::LeaderUnreachable)), []);
    assert_eq!(rig.tick(1), [Queried(NEW)]);
    assert_eq!(rig.respond(NEW, appended()), [Acknowledged]);
}

#[test]
fn a_rejected_or_lost_query_is_repeated_until_the_deadline() {
    let mut rig = Rig::with_query();
    assert_eq!(rig.respond(NEW, failed(Unavailable::NotLeader)), [], "the rejection of a query has no effect");
    assert_eq!(rig.tick(1), [Queried(NEW)]);
    assert_eq!(rig.disconnect(NEW, Disconnect::NeverOpened), []);
    assert_eq!(rig.tick(1), [Queried(NEW)]);
    assert_eq!(rig.tick(28), [Failed(Unavailable::LeaderUnreachable)]);
}

#[test]
fn a_late_response_of_the_old_leader_beats_an_incomplete_cache() {
    let mut rig = Rig::new();
    rig.send(1, append(None));
    rig.view.leader = Some(NEW);
    assert_eq!(rig.tick(STALE_TICKS), [Queried(NEW)]);
    assert_eq!(rig.respond(NEW, Reply::NotAppended { complete_for_us: 0 }), []);
    assert_eq!(rig.tick(5), []);
    assert_eq!(rig.respond(OLD, appended()), [Acknowledged]);
    assert!(rig.forwarder.is_idle());
}

#[test]
fn an_append_that_a_removed_replica_has_lost_track_of_is_resolved() {
    let mut rig = Rig::new();
    rig.send(1, append(None));
    rig.view.leader = Some(NEW);
    assert_eq!(rig.respond(OLD, failed(Unavailable::LeaderUnreachable)), [Queried(NEW)]);
}

#[test]
fn only_a_write_that_may_have_been_sent_has_an_unknown_outcome() {
    let write = Op::DeleteStream { target: target() };
    let read = Op::GetStreamConfig { target: target() };
    for (op, disconnect, reason) in [
        (write.clone(), Disconnect::Lost, Unavailable::LeaderUnreachable),
        (write, Disconnect::NeverOpened, Unavailable::NotLeader),
        (append(None), Disconnect::NeverOpened, Unavailable::NotLeader),
        (read, Disconnect::Lost, Unavailable::NotLeader),
    ] {
        let mut rig = Rig::new();
        rig.send(1, op);
        assert_eq!(rig.disconnect(OLD, disconnect), [Failed(reason)]);
    }
}

#[test]
fn a_session_keeps_its_route_and_sends_nothing_after_a_gap() {
    let mut rig = Rig::new();
    rig.send(1, append(SESSION));
    rig.view.leader = Some(NEW);
    assert_eq!(rig.send(2, append(SESSION)), [Sent(OLD)]);
    rig.disconnect(OLD, Disconnect::NeverOpened);
    assert_eq!(rig.send(3, append(SESSION)), [Failed(Unavailable::SessionPoisoned)]);
}

#[test]
fn a_slow_node_blocks_neither_other_nodes_nor_the_metadata_group() {
    let mut rig = Rig::new();
    let mut tokens = 1..;
    let mut try_send = |to, group| {
        let token = tokens.next().expect("the range has no end");
        rig.forwarder.send(rig.now, &rig.view, to, token, Op::AppliedIndex { group }).is_ok()
    };
    assert!((0..IN_FLIGHT_MAX).all(|_| try_send(OLD, GROUP)));
    assert_eq!([try_send(OLD, GROUP), try_send(NEW, GROUP), try_send(OLD, GroupId::METADATA)], [false, true, true]);
}
