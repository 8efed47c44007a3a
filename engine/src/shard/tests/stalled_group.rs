//! Two of three replicas, on which one group has lost its quorum while the others keep writing to the same log.

use model::{GroupId, NodeId};
use replication::{EntryHeader, Message, MessageKind};

use super::replication::Pair;
use crate::event::{Effect, Event, LeadershipCommand, Op, PeerMessage, Read, ReadLimits, ReadStart, Reply};
use crate::log::{Lsn, SegmentNo};
use crate::shard::groups::group::Group;
use crate::shard::test_harness::{Rig, append_op, batch, command, config, find_body, records_of, target};
use crate::shard::{Dispatcher, Shard, ShardConfig};

/// A stream of the stalled group, and one of another group.
const STALLED: &str = "s";
const BUSY: &str = "bulk";
/// The number of undecided entries. Together they exceed an extent.
const UNDECIDED_COUNT: u8 = 4;

fn stalled_id() -> GroupId {
    target(STALLED).group
}

fn stalled(shard: &Shard) -> &Group {
    &shard.groups[shard.groups.slot(stalled_id()).expect("the shard has all groups")]
}

/// Returns the index and the extent of each unapplied entry of the stalled group.
fn unapplied(shard: &Shard) -> Vec<(u64, Lsn)> {
    stalled(shard).log.iter().map(|entry| (entry.index, entry.lsn)).collect()
}

fn recover(rig: &Rig) -> Shard {
    Shard::recover(rig.shard.cx.config.clone(), &rig.disk).expect("the log is intact").0
}

fn body(number: u8) -> Vec<u8> {
    vec![number; 700_000]
}

/// Returns a pair with record 0 committed, and the following records only on the first node. Also returns the tokens of
/// their appends.
fn stalled_pair(has_tier: bool) -> (Pair, Vec<u64>) {
    let mut pair = Pair::with_config(&ShardConfig { has_tier, segments_max: 12, ..config() });
    for group in (0..=2).map(GroupId) {
        pair.request(Op::Leadership(LeadershipCommand::Transfer(group, NodeId(1))));
    }
    assert!(matches!(pair.request(Op::Append(append_op(STALLED, batch(&[&body(0)])))), Some(Reply::Appended(_))));
    let append = |number| {
        let token = pair.0[0].send(Op::Append(append_op(STALLED, batch(&[&body(number)]))));
        pair.deliver_messages_except(Some(stalled_id()));
        token
    };
    let tokens = (1..=UNDECIDED_COUNT).map(append).collect();
    (pair, tokens)
}

/// Appends `count` MB to the other group, one every 50 ms. Without a tier, it trims them too.
fn write_others(pair: &mut Pair, count: u64) {
    for _ in 0..count {
        let trim = (!pair.0[0].shard.cx.config.has_tier).then(|| command("trim", &(u64::MAX >> 1).to_be_bytes()));
        for batch in [batch(&[&vec![b'x'; 1_000_000]])].into_iter().chain(trim) {
            let token = pair.0[0].send(Op::Append(append_op(BUSY, batch)));
            pair.deliver_messages_except(Some(stalled_id()));
            let reply = pair.0[0].replies.remove(&token);
            assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}: {}", pair.0[0].shard.debug_state());
        }
        pair.0.iter_mut().for_each(|rig| rig.advance_time(50));
    }
}

/// Returns the first node when its relocation is due, but waits for its first read. Its later reads are held too.
fn start_relocation() -> Rig {
    let (mut pair, _) = stalled_pair(false);
    pair.0[0].held_log_reads = Some(Vec::new());
    while pair.0[0].held_log_reads.as_ref().is_some_and(Vec::is_empty) {
        write_others(&mut pair, 1);
    }
    let Pair([mut rig, _]) = pair;
    rig.settle();
    rig
}

/// Completes the held read, so that the next entry is copied. The copy is not durable yet.
fn copy_next(rig: &mut Rig) {
    for read in rig.held_log_reads.replace(Vec::new()).expect("reads are held") {
        let Effect::ReadLog { id, segment, offset, len } = read else { panic!("{read:?}") };
        let bytes = rig.disk.segments[&segment][offset as usize..][..len as usize].to_vec();
        rig.step(Event::LogRead { id, result: Ok(bytes.into()) });
    }
}

/// Delivers the empty entry of a new leader, which overwrites the stalled group's entries from `index` on.
fn overwrite(rig: &mut Rig, index: u64) {
    let Group { replica, applied_term, .. } = stalled(&rig.shard);
    let term = replica.term() + 1;
    let entries = vec![EntryHeader { term, index, descriptor: None }];
    let message = Message {
        index: index - 1,
        index_term: *applied_term,
        entries,
        ..Message::new(MessageKind::AppendEntries, term)
    };
    let group = stalled_id();
    let message = PeerMessage::Raft(message);
    rig.step(Event::Peer { from: NodeId(2), group, message, frames: Vec::new().into() });
}

fn checkpoint(rig: &mut Rig) {
    let mut effects = rig.with_step(Dispatcher::begin_checkpoint);
    rig.execute(&mut effects);
}

/// Lets the stalled group elect a leader, and checks that it has all records. Only the first node can win.
fn assert_group_recovers(pair: &mut Pair) {
    pair.advance_time(20);
    for number in 0..=UNDECIDED_COUNT {
        let read = Read::new(target(STALLED), ReadStart::SeqNum(number.into()), ReadLimits::default());
        let reply = pair.request(Op::Read(read));
        let Some(Reply::Read(reply)) = reply else { panic!("{reply:?}") };
        assert!(records_of(&reply)[0].1 == body(number), "record {number}");
    }
    let [leader, follower] = pair.0.each_ref().map(|rig| rig.shard.digest(stalled_id()));
    assert_eq!(leader, follower, "the follower has received the relocated entries");
}

#[test]
#[ignore = "very slow"]
fn other_groups_write_several_times_the_log_and_the_stalled_group_loses_nothing() {
    for has_tier in [false, true] {
        let (mut pair, _) = stalled_pair(has_tier);
        write_others(&mut pair, 250);
        let Pair([first, second]) = pair;
        let mut first = Rig::recover_with(first.shard.cx.config.clone(), first.disk).expect("the log is intact").0;
        first.now = second.now;
        assert_group_recovers(&mut Pair([first, second]));
    }
}

#[test]
#[ignore = "slow"]
fn only_the_segment_with_records_of_the_stalled_group_stays_on_disk() {
    let (mut pair, _) = stalled_pair(true);
    write_others(&mut pair, 150);
    let rig = &pair.0[0];
    let mut segments = rig.disk.segments.keys().map(|segment| segment.0);
    assert!(segments.next() == Some(1) && segments.next() > Some(10), "{}", rig.shard.debug_state());
    assert_eq!(rig.shard.stats().tier_throttled_appends_total, 0);
    let restarted = recover(rig);
    let pending = (1..30).map(SegmentNo).filter(|segment| stalled(&restarted).uploads.is_pending(*segment));
    assert_eq!(pending.collect::<Vec<_>>(), [SegmentNo(1)]);
}

#[test]
fn requesters_of_relocated_entries_get_their_acknowledgements() {
    let (mut pair, tokens) = stalled_pair(false);
    let before = unapplied(&pair.0[0].shard);
    write_others(&mut pair, 25);
    assert!(unapplied(&pair.0[0].shard)[0].1 > before[before.len() - 1].1, "the entries have moved");
    assert_group_recovers(&mut pair);
    assert!(tokens.iter().all(|token| matches!(pair.0[0].replies.get(token), Some(Reply::Appended(_)))));
}

#[test]
fn a_crash_before_the_last_copy_is_durable_keeps_all_originals() {
    let mut rig = start_relocation();
    let originals = unapplied(&rig.shard);
    for _ in 0..UNDECIDED_COUNT {
        rig.settle();
        copy_next(&mut rig);
        // The second checkpoint starts replay as late as it may.
        (0..2).for_each(|_| checkpoint(&mut rig));
        assert_eq!(unapplied(&recover(&rig)), originals);
    }
    rig.settle();
    let copies = unapplied(&rig.shard);
    assert!(copies.len() == originals.len() && copies[0].1 > originals[originals.len() - 1].1, "{copies:?}");
    for _ in 0..3 {
        assert_eq!(unapplied(&recover(&rig)), copies);
        checkpoint(&mut rig);
    }
}

#[test]
#[ignore = "slow"]
fn an_overwrite_at_any_point_of_a_relocation_survives_a_crash() {
    for copied_count in 1..=UNDECIDED_COUNT {
        let mut rig = start_relocation();
        for _ in 0..copied_count {
            rig.settle();
            copy_next(&mut rig);
        }
        let index = stalled(&rig.shard).applied_index + 3;
        overwrite(&mut rig, index);
        for _ in 0..6 {
            rig.settle();
            assert_eq!(unapplied(&recover(&rig)), unapplied(&rig.shard), "after {copied_count} copies");
            checkpoint(&mut rig);
            copy_next(&mut rig);
        }
        assert_eq!(stalled(&rig.shard).last().0, index);
    }
}

#[test]
fn a_corrupt_entry_is_not_relocated() {
    let mut rig = start_relocation();
    let originals = unapplied(&rig.shard);
    let (segment, at) = find_body(&rig.disk, &[2; 64]);
    rig.disk.segments.get_mut(&segment).expect("the segment exists")[at] ^= 1;
    for _ in 0..UNDECIDED_COUNT {
        copy_next(&mut rig);
        rig.settle();
    }
    assert_eq!((unapplied(&rig.shard), rig.shard.stats().corrupt_reads_total), (originals, 1));
}
