//! Seeks, and the cursors and turns from before them.

use super::*;

fn seek_op(rig: &Rig, name: &str, seq_num: u64) -> Op {
    op(ConsumerAction::Seek(CONSUMER, vec![StreamPosition::new(row(rig, name).id, seq_num)]))
}

fn seek(rig: &mut Rig, name: &str, seq_num: u64) {
    let seek = seek_op(rig, name, seq_num);
    assert!(matches!(rig.request(seek), Reply::Done));
}

#[test]
fn a_seek_invalidates_only_the_earlier_cursors_of_its_stream() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    append(&mut rig, "other", 5);
    seek(&mut rig, "s", 1);
    let positions = ["other", "s"].map(|name| StreamPosition::new(row(&rig, name).id, 4)).to_vec();
    let reply = consumer_reply(rig.request(op(ConsumerAction::Commit { consumer: CONSUMER, positions, term: 1 })));
    assert_eq!(reply, ConsumerReply::Committed { deleted: Vec::new(), stale: vec![1] });
    assert_eq!(["other", "s"].map(|name| position(&rig, name)), [Some(4), Some(1)]);
}

#[test]
fn a_commit_that_follows_a_seek_in_the_same_entry_does_not_undo_it() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    for op in [seek_op(&rig, "s", 1), commit_op(&rig, "s", 5)] {
        rig.send(op);
    }
    rig.settle();
    assert_eq!(position(&rig, "s"), Some(1));
    assert_eq!(position(&Rig::recover(rig.disk.clone()).unwrap().0, "s"), Some(1));
}

#[test]
fn a_seek_during_a_turn_takes_effect_with_the_next_turn() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    rig.request(attach(1));
    assert_eq!(turns(rig.request(poll(0, &[], 8))), ["s@0"]);
    seek(&mut rig, "s", 2);
    let ConsumerReply::Turns(turns) = consumer_reply(rig.request(poll(1, &[(0, 5)], 8))) else { panic!("turns") };
    assert_eq!(turns[0].seq_num, 2);
    let position = StreamPosition { generation: turns[0].generation, ..StreamPosition::new(turns[0].stream, 5) };
    rig.request(op(ConsumerAction::Commit { consumer: CONSUMER, positions: vec![position], term: 1 }));
    assert_eq!(lag(&mut rig), (0, 0));
}

#[test]
fn a_seek_past_an_unreadable_record_resumes_the_stream() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    rig.request(attach(1));
    rig.request(poll(0, &[], 8));
    let failed = TurnPoll { progress: vec![TurnProgress { turn: 0, next_seq_num: None }], ..poll_of(1, 1, &[]) };
    let waiting = rig.send(op(ConsumerAction::Poll(failed)));
    append(&mut rig, "s", 1);
    assert!(!rig.replies.contains_key(&waiting));
    seek(&mut rig, "s", 1);
    assert_eq!(turns(rig.replies.remove(&waiting).unwrap()), ["s@1"]);
}

#[test]
fn a_delayed_seek_to_the_tail_skips_no_later_record() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    let delayed = seek_op(&rig, "s", 5);
    append(&mut rig, "s", 1);
    rig.request(delayed);
    assert_eq!(position(&rig, "s"), Some(5));
}

#[test]
fn a_seek_ignores_a_stream_that_the_consumer_does_not_follow() {
    let mut rig = Rig::new();
    append(&mut rig, "other", 5);
    install(&mut rig, "s", ConsumerStart::Now);
    seek(&mut rig, "other", 0);
    assert_eq!(lag(&mut rig), (0, 0));
}
