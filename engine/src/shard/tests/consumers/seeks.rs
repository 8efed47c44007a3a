//! Seeks, and the cursors and turns from before them.

use super::*;

fn seek_op(rig: &Rig, name: &str, seq_num: u64) -> Op {
    op(ConsumerAction::Seek(CONSUMER, page(rig, name, seq_num)))
}

/// Returns an unconditional page of the seek with the claim 1.
fn page(rig: &Rig, name: &str, seq_num: u64) -> SeekPage {
    SeekPage { claim: 1, targets: vec![StreamPosition::new(row(rig, name).id, seq_num)], if_position: None }
}

/// Returns a seek that skips the record at `position` of the stream `s`, if the consumer is there.
fn skip_op(rig: &Rig, position: u64) -> Op {
    op(ConsumerAction::Seek(CONSUMER, SeekPage { if_position: Some(position), ..page(rig, "s", position + 1) }))
}

fn fence_op(claim: u64) -> Op {
    op(ConsumerAction::FenceSeeks(CONSUMER, claim))
}

fn is_busy(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(model::Failure::Unavailable(model::Unavailable::Busy { .. })))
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
    assert_eq!(reply, ConsumerReply::Committed { deleted: Vec::new(), stale: vec![1], refused: Vec::new() });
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
    let recall = SessionNotice { number: 1, recalled_below: 1, report: None };
    assert_eq!(consumer_reply(rig.request(poll(1, &[], 8))), ConsumerReply::Notice(recall));
    let ended = op(ConsumerAction::Poll(TurnPoll { notices_seen: 1, ..poll_of(1, 1, &[(0, 5)]) }));
    let ConsumerReply::Turns(turns) = consumer_reply(rig.request(ended)) else { panic!("turns") };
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
    let failed = TurnPoll { progress: vec![TurnProgress { turn: 0, end: TurnEnd::Dropped }], ..poll_of(1, 1, &[]) };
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

#[test]
fn a_fence_refuses_earlier_seeks_also_after_a_crash() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    assert!(matches!(rig.request(fence_op(2)), Reply::Done));
    let mut rig = Rig::recover(rig.disk.clone()).unwrap().0;
    for abandoned in [fence_op(1), seek_op(&rig, "s", 5)] {
        assert_eq!(consumer_reply(rig.request(abandoned)), ConsumerReply::Superseded(2));
    }
    assert_eq!(position(&rig, "s"), Some(0));
    let later = op(ConsumerAction::Seek(CONSUMER, SeekPage { claim: 2, ..page(&rig, "s", 3) }));
    assert!(matches!(rig.request(later), Reply::Done));
    assert_eq!(position(&rig, "s"), Some(3));
}

#[test]
fn an_earlier_seek_cannot_follow_a_staged_fence() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    let abandoned = seek_op(&rig, "s", 5);
    rig.send(fence_op(2));
    assert!(is_busy(&rig.request(abandoned)));
    assert_eq!(position(&rig, "s"), Some(0));
}

#[test]
fn a_conditional_seek_does_not_undo_a_staged_commit() {
    let mut rig = with_consumer();
    append(&mut rig, "s", 5);
    let [commit, early, repeated, current] =
        [commit_op(&rig, "s", 3), skip_op(&rig, 0), skip_op(&rig, 0), skip_op(&rig, 3)];
    rig.send(commit);
    assert!(is_busy(&rig.request(early)));
    rig.settle();
    assert_eq!(consumer_reply(rig.request(repeated)), ConsumerReply::PositionDiffers(3));
    assert!(matches!(rig.request(current), Reply::Done));
    assert_eq!(position(&rig, "s"), Some(4));
}
