//! The epochs of streams: which appends they admit, how they are cleared, and what they survive.

use model::kafka::TransactionOutcome;
use model::key_check::KeyRule;
use model::{Batch, Epoch, Failure, FeatureLevel, Rejected, Unavailable};

use super::backup::back_up_while;
use super::idempotency_keys::{restarted, with_key, write_checkpoint};
use super::produce::{numbered, with_partition};
use super::stream_restore::row_of;
use super::tier::{restored, rig, rig_at, tiered};
use super::{appended, markers, rejected, writers};
use crate::event::{Append, AppendEpoch, AppendIdentity, Event, Op, Reply, RestoreAction, RestoreRequest};
use crate::shard::test_harness::{Rig, append_op, batch, command, spec, target};
use crate::stream::lease::Lease;

fn epoch(value: u64) -> Epoch {
    Epoch::new(value).expect("valid")
}

fn mismatch(value: u64) -> Rejected {
    Rejected::EpochMismatch(epoch(value))
}

/// Gives an append an epoch, from a client that may raise it.
pub(super) fn with_epoch(value: u64, append: Append) -> Append {
    let epoch = Some(AppendEpoch { epoch: epoch(value), may_raise: true });
    let identity = AppendIdentity { epoch, ..append.identity.as_deref().copied().unwrap_or_default() };
    Append { identity: identity.boxed(), ..append }
}

fn plain() -> Append {
    append_op("s", batch(&[b"x"]))
}

fn at(value: u64) -> Append {
    with_epoch(value, plain())
}

fn trim() -> Batch {
    command("trim", &(u64::MAX >> 1).to_be_bytes())
}

fn result_of(reply: Reply) -> Result<u64, Rejected> {
    match reply {
        Reply::Appended(appended) => Ok(appended.start.seq_num),
        other => Err(rejected(other)),
    }
}

fn append(rig: &mut Rig, append: Append) -> Result<u64, Rejected> {
    result_of(rig.request(Op::Append(append)))
}

fn clear(rig: &mut Rig, value: u64) -> Reply {
    rig.request(Op::ClearEpoch { target: target("s"), epoch: epoch(value) })
}

#[test]
fn a_stream_rejects_a_lower_or_missing_epoch_even_while_the_raise_is_pending() {
    let expected = [Ok(0), Ok(1), Ok(2), Err(mismatch(5)), Err(mismatch(5)), Ok(3), Err(mismatch(6))];
    let appends = || [plain(), at(5), at(5), at(4), plain(), at(6), at(5)];
    let mut rig = Rig::new();
    assert_eq!(appends().map(|it| append(&mut rig, it)), expected);

    let mut rig = Rig::new();
    let tokens = appends().map(|it| rig.send(Op::Append(it)));
    rig.step(Event::BurstEnd);
    assert!(rig.replies.is_empty(), "a rejection reveals no epoch that is not durable");
    rig.settle();
    assert_eq!(tokens.map(|token| result_of(rig.replies.remove(&token).expect("a reply"))), expected);
}

#[test]
fn only_a_stored_batch_raises_the_epoch() {
    let mut rig = Rig::new();
    assert_eq!(append(&mut rig, at(5)), Ok(0));
    assert_eq!(append(&mut rig, Append { match_seq_num: Some(9), ..at(6) }), Err(Rejected::SeqNumMismatch(1)));
    assert_eq!(append(&mut rig, Append { match_seq_num: Some(9), ..at(4) }), Err(mismatch(5)));
    assert_eq!(append(&mut rig, at(5)), Ok(1));
}

#[test]
fn a_client_without_the_permission_can_only_use_the_current_epoch() {
    let limited = |value| {
        let epoch = Some(AppendEpoch { epoch: epoch(value), may_raise: false });
        Append { identity: AppendIdentity { epoch, ..AppendIdentity::default() }.boxed(), ..plain() }
    };
    let mut rig = Rig::new();
    let results = [limited(5), at(5), limited(5), limited(6), limited(4)].map(|it| append(&mut rig, it));
    let denied = || Err(Rejected::EpochRaiseDenied);
    assert_eq!(results, [denied(), Ok(0), Ok(1), denied(), Err(mismatch(5))]);
}

#[test]
fn a_command_needs_no_epoch_but_is_rejected_with_a_lower_one() {
    let mut rig = Rig::new();
    let trim = || append_op("s", trim());
    let results = [at(5), trim(), with_epoch(4, trim()), with_epoch(6, trim()), at(5)].map(|it| append(&mut rig, it));
    assert_eq!(results, [Ok(0), Ok(1), Err(mismatch(5)), Ok(2), Err(mismatch(6))]);
}

#[test]
fn a_former_writer_learns_that_its_batches_are_stored() {
    let mut rig = Rig::new();
    assert_eq!(append(&mut rig, plain()), Ok(0));
    let former = || [with_epoch(5, writers::numbered(0)), with_key("k", at(5))];
    assert_eq!(former().map(|it| append(&mut rig, it)), [Ok(1), Ok(2)]);
    assert_eq!(append(&mut rig, at(6)), Ok(3));
    assert_eq!(former().map(|it| append(&mut rig, it)), [Ok(1), Ok(2)]);
    assert_eq!(append(&mut rig, with_epoch(5, writers::numbered(1))), Err(mismatch(6)));
    assert_eq!(append(&mut rig, with_key("k", at(7))), Ok(2));
    assert_eq!(row_of(&rig, "s").epoch(), Some(epoch(6)), "a repeat raises nothing");
}

#[test]
fn an_epoch_is_cleared_only_by_naming_it() {
    let mut rig = Rig::new();
    assert!(matches!(rejected(clear(&mut rig, 5)), Rejected::StreamNotFound(..)));
    assert_eq!(append(&mut rig, at(5)), Ok(0));
    assert_eq!(rejected(clear(&mut rig, 4)), mismatch(5));
    assert!([5, 5].into_iter().all(|value| matches!(clear(&mut rig, value), Reply::Done)));
    let mut rig = restarted(rig);
    assert_eq!([plain(), at(1)].map(|it| append(&mut rig, it)), [Ok(1), Ok(2)]);
}

#[test]
fn an_epoch_survives_a_trim_a_restart_and_every_restore() {
    let mut rig = rig();
    assert_eq!([at(5), append_op("s", trim())].map(|it| append(&mut rig, it)), [Ok(0), Ok(1)]);
    let from_log = Rig::recover_with(tiered(), rig.disk.clone()).expect("intact").0;
    rig.advance_time(60_000);
    let from_tier = Rig::recover_with(tiered(), restored(&rig.disk, 0).0).expect("intact").0;
    let from_backup = back_up_while(&mut rig, |_, _| {}).expect("a backup").restore();
    write_checkpoint(&mut rig);
    let copies = [from_log, from_tier, from_backup, restarted(rig)];
    assert_eq!(copies.map(|copy| row_of(&copy, "s").epoch()), [Some(epoch(5)); 4]);
}

#[test]
fn a_restore_keeps_the_epoch_of_records_that_are_newer_than_the_catalog() {
    let mut rig = rig();
    let [old, new] = [[3, 3], [5, 7]].map(|epochs| {
        assert!(epochs.into_iter().all(|value| append(&mut rig, at(value)).is_ok()));
        rig.fill_segment();
        rig.advance_time(60_000);
        rig.disk.clone()
    });
    let mut rig = writers::restored_rig(&old, &new);
    assert_eq!(row_of(&rig, "s").epoch(), Some(epoch(7)));
    assert_eq!(rig.read_all("s", 0).len(), 4);
}

#[test]
fn the_restore_of_one_stream_sets_its_epoch() {
    let mut rig = Rig::new();
    let mut restore =
        |action| rig.request(Op::Restore(Box::new(RestoreRequest { target: target("s"), id: 7, action })));
    let Reply::Restoring(progress) = restore(RestoreAction::Begin(spec())) else { panic!("the restore begins") };
    let stream = progress.stream;
    let protect =
        RestoreAction::Protect { stream, key_rule: KeyRule::Any, lease: Lease::default(), epoch: Some(epoch(5)) };
    let finish = RestoreAction::Finish { stream, first_seq_num: 0, end_seq_num: 0, config: spec().config };
    assert!([protect, finish].into_iter().all(|action| matches!(restore(action), Reply::Done)));
    assert_eq!([at(4), at(5)].map(|it| append(&mut rig, it)), [Err(mismatch(5)), Ok(0)]);
}

#[test]
fn a_new_stream_does_not_inherit_the_epoch_of_a_deleted_one() {
    let mut rig = Rig::new();
    assert_eq!(append(&mut rig, at(5)), Ok(0));
    assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Done));
    rig.advance_time(3000);
    assert_eq!(append(&mut rig, plain()), Ok(0));
}

#[test]
fn a_partition_with_an_epoch_rejects_new_kafka_batches() {
    let mut rig = with_partition(Rig::new());
    assert_eq!(result_of(rig.request(numbered(0))), Ok(0));
    assert_eq!(append(&mut rig, with_epoch(5, append_op("p", batch(&[b"x"])))), Ok(1));
    assert_eq!([0, 1].map(|sequence| result_of(rig.request(numbered(sequence)))), [Ok(0), Err(mismatch(5))]);
}

#[test]
fn an_open_transaction_can_end_although_its_partition_has_an_epoch() {
    let mut rig = with_partition(Rig::new());
    appended(rig.request(markers::batch(0, 0)));
    assert_eq!(append(&mut rig, with_epoch(5, append_op("p", batch(&[b"x"])))), Ok(1));
    markers::end(&mut rig, TransactionOutcome::Commit, 1);
    assert_eq!(row_of(&rig, "p").tail.seq_num, 3);
}

#[test]
fn an_epoch_is_not_logged_before_the_finalization() {
    let mut rig = rig_at(FeatureLevel(4));
    let reply = rig.request(Op::Append(at(5)));
    assert!(matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. }))), "{reply:?}");
    rig.step(Event::FeatureLevel(FeatureLevel(5)));
    assert_eq!(append(&mut rig, at(5)), Ok(0));
}
