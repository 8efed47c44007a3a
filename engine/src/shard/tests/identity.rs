//! Tests of stream identity: a session is bound to one stream, not to its name.

use model::{Failure, Rejected};

use crate::event::{Append, Event, Op, Reply, Target};
use crate::shard::test_harness::{Rig, append_op, batch, spec, target};

#[test]
fn session_that_creates_a_stream_opens_once_the_creation_is_durable() {
    let mut rig = Rig::new();
    let opened = rig.send(Op::OpenSession { target: target("s"), create: Some(spec()) });
    rig.step(Event::BurstEnd);
    assert!(!rig.replies.contains_key(&opened), "the stream ID is not revealed before it is durable");
    rig.complete_write(0);
    assert!(matches!(rig.replies.remove(&opened), Some(Reply::SessionOpened(_, None))));
    let again = rig.send(Op::OpenSession { target: target("s"), create: None });
    assert!(
        matches!(rig.replies.remove(&again), Some(Reply::SessionOpened(..))),
        "a durable stream is opened immediately"
    );
}

#[test]
fn stream_id_alone_does_not_identify_a_stream() {
    let mut rig = Rig::new();
    rig.append("s", &[b"0"]);
    let Reply::SessionOpened(id, _) = rig.request(Op::OpenSession { target: target("s"), create: None }) else {
        panic!("opened")
    };
    let intended = Target { stream_id: Some(id), ..target("s") };
    let mut others = vec![Target { basin_id: model::BasinId(2), ..intended.clone() }];
    others.extend((0..20).map(|n| Target { group: intended.group, stream_id: Some(id), ..target(&format!("t{n}")) }));
    for other in others {
        let reply = rig.request(Op::Append(Append { target: other, create: None, ..append_op("s", batch(&[b"x"])) }));
        assert!(matches!(reply, Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..)))), "{reply:?}");
    }
    let reply = rig.request(Op::Append(Append { target: intended, create: None, ..append_op("s", batch(&[b"1"])) }));
    assert!(matches!(reply, Reply::Appended(appended) if appended.start.seq_num == 1));
}
