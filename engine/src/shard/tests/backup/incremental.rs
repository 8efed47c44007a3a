//! Tests of backups that reuse the chunks of earlier ones.

use super::*;

/// Takes a backup after `parent`, and checks that it restores the records of `names`. Returns it, and the number of
/// chunks that it has reused.
fn back_up_again(rig: &mut Rig, parent: &Stored, names: &[&str]) -> (Stored, usize) {
    let stored = Source::new(rig, |_: &mut Rig, _: &SnapshotMessage| {}).back_up(Some(parent)).unwrap();
    let mut restored = stored.restore();
    for name in names {
        assert!(restored.read_all(name, 0) == rig.read_all(name, 0), "{name}");
    }
    let reused_count = chunks_of(&stored).filter(|chunk| chunk.backup.is_some()).count();
    (stored, reused_count)
}

fn chunks_of(stored: &Stored) -> impl Iterator<Item = &BackupChunk> {
    stored.backup.groups.iter().flat_map(|group| &group.chunks)
}

/// Returns the uncompressed size of the records that a backup has copied.
fn copied_bytes(stored: &Stored) -> u32 {
    chunks_of(stored).filter(|chunk| chunk.backup.is_none()).map(|chunk| chunk.frames_bytes).sum()
}

/// Returns the name of another stream in the group of `s`.
fn neighbour() -> String {
    (0..).map(|number| format!("s{number}")).find(|name| target(name).group == target("s").group).unwrap()
}

#[test]
#[ignore = "slow"]
fn a_backup_continues_from_each_saved_progress_unless_the_history_differs() {
    let mut rig = Rig::new();
    append_large(&mut rig, "s", 20);
    let failed = back_up_idle(&mut rig);
    assert!(failed.progress.len() > 1);
    rig.advance_time(5000);
    appended(rig.append("s", &[b"new"]));
    let mut other = Rig::new();
    other.advance_time(5000);
    append_large(&mut other, "s", 20);
    for (at, object) in failed.progress.iter().enumerate() {
        let progress = [SavedProgress::decode("0", object).unwrap()];
        for (rig, reused_count) in [(&mut rig, at + 1), (&mut other, 0)] {
            let source = Source::new(rig, |_: &mut Rig, _: &SnapshotMessage| {});
            let stored = source.reuse(Some(&failed), None, &progress).unwrap();
            assert_eq!(chunks_of(&stored).filter(|chunk| chunk.backup.is_some()).count(), reused_count);
            assert!(stored.restore().read_all("s", 0) == rig.read_all("s", 0));
        }
        assert_eq!(SavedProgress::decode("0", &object[1..]), None);
    }
}

#[test]
fn only_new_records_are_copied_and_idle_streams_are_not_read() {
    let mut rig = Rig::new();
    append_large(&mut rig, "s", 3);
    append_large(&mut rig, "idle", 3);
    let first = back_up_idle(&mut rig);
    rig.advance_time(5000);
    appended(rig.append("s", &[b"new"]));
    trim(&mut rig, "s", 1);
    let (second, _) = back_up_again(&mut rig, &first, &["s", "idle"]);
    assert!(copied_bytes(&second) < 500, "{}", copied_bytes(&second));
    let no_read = |_: &mut Rig, message: &SnapshotMessage| assert!(first_range(message).is_none());
    assert_eq!(copied_bytes(&Source::new(&mut rig, no_read).back_up(Some(&second)).unwrap()), 0);
}

#[test]
fn a_recreated_stream_gets_none_of_the_records_of_its_predecessor() {
    let mut rig = Rig::new();
    append_large(&mut rig, &neighbour(), 1);
    appended(rig.append("s", &[b"old"]));
    let first = back_up_idle(&mut rig);
    rig.request(Op::DeleteStream { target: target("s") });
    rig.advance_time(3000);
    appended(rig.append("s", &[b"new", b"newer"]));
    assert_eq!(back_up_again(&mut rig, &first, &["s", &neighbour()]).1, 1);
}

#[test]
fn sequence_numbers_that_an_old_copy_of_the_directory_reissues_are_copied_again() {
    for count in 0..4 {
        let mut rig = Rig::new();
        // This stream keeps the chunk with the void records of `s` in the backup.
        append_large(&mut rig, &neighbour(), 1);
        appended(rig.append("s", &[b"common"]));
        let mut reverted = Rig::recover(rig.disk.clone()).unwrap().0;
        appended(rig.append("s", &[b"lost", b"lost"]));
        let first = back_up_idle(&mut rig);
        reverted.advance_time(5000);
        for _ in 0..count {
            appended(reverted.append("s", &[b"other"]));
        }
        let (second, reused_count) = back_up_again(&mut reverted, &first, &["s"]);
        assert_eq!(reused_count, 1);
        back_up_again(&mut reverted, &second, &["s"]);
    }
}

#[test]
fn nothing_is_reused_across_a_restore_even_if_all_times_are_equal() {
    let mut rig = Rig::new();
    appended(rig.append("s", &[b"common"]));
    let mut restored = back_up_idle(&mut rig).restore();
    let now = rig.now;
    restored.now = now;
    appended(rig.append("s", &[b"lost"]));
    appended(restored.append("s", &[b"other"]));
    let original = back_up_idle(&mut rig);
    let later = back_up_idle(&mut restored);
    assert_eq!(back_up_again(&mut restored, &original, &["s"]).1, 0);
    assert_eq!(back_up_again(&mut rig, &later, &["s"]).1, 0);
}

#[test]
fn a_chunk_that_is_mostly_dead_is_replaced() {
    let mut rig = Rig::new();
    appended(rig.append(&neighbour(), &[b"live"]));
    append_large(&mut rig, "s", 1);
    let first = back_up_idle(&mut rig);
    trim(&mut rig, "s", 1);
    assert_eq!(back_up_again(&mut rig, &first, &["s", &neighbour()]).1, 0);
}

#[test]
fn a_chain_of_backups_starts_again_after_64() {
    let mut rig = Rig::new();
    let mut stored = back_up_idle(&mut rig);
    let mut longest = 0;
    for _ in 0..66 {
        appended(rig.append("s", &[b"daily"]));
        stored = Source::new(&mut rig, |_: &mut Rig, _: &SnapshotMessage| {}).back_up(Some(&stored)).unwrap();
        longest = longest.max(chunks_of(&stored).count());
    }
    assert_eq!((longest, chunks_of(&stored).count()), (64, 2));
    assert_eq!(stored.restore().read_all("s", 0).len(), 66);
}
