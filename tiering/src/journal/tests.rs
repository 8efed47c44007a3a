//! Journal tests with successive, paused and concurrent owners over faulty buckets.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::rc::Rc;

use proptest::prelude::*;
use tempfile::{TempDir, tempdir};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use super::*;
use crate::faulty_store::{Fault, FaultyStore};

mod damage;

struct TestBuckets {
    zones: Vec<(Arc<FaultyStore>, Bucket)>,
    home: Bucket,
}

impl TestBuckets {
    fn new(zones_count: usize) -> Self {
        Self { zones: (0..zones_count).map(|_| FaultyStore::bucket()).collect(), home: FaultyStore::bucket().1 }
    }

    async fn open(&self, nonce: u64) -> Result<(Journal, TempDir), TierError> {
        let zones: Vec<_> = self.zones.iter().map(|(_, bucket)| bucket.clone()).collect();
        let place = JournalLocation::new("class", &zones, &self.home);
        let dir = tempdir().unwrap();
        Ok((Journal::open(Arc::new(place), dir.path(), nonce).await?, dir))
    }

    /// Creates a journal with one 8-byte file, `log`, that contains "h" followed by `first`.
    async fn with_journal(zones_count: usize, first: &'static str) -> (Self, Journal) {
        let buckets = Self::new(zones_count);
        let (mut journal, _) = buckets.open(1).await.unwrap();
        journal.create_file("log".into(), 8, &"h".into());
        journal.write("log".into(), 1, first.into());
        journal.commit().await.unwrap();
        (buckets, journal)
    }

    async fn recover_log(&self, nonce: u64) -> String {
        let (_, dir) = self.open(nonce).await.unwrap();
        fs::read_to_string(dir.path().join("log")).unwrap().trim_end_matches('\0').to_owned()
    }

    /// Sets a permanent fault for each bucket.
    fn set_faults(&self, faults: [Fault; 3]) {
        self.zones.iter().zip(faults).for_each(|((store, _), fault)| store.inject_always(fault));
    }
}

#[tokio::test(start_paused = true)]
async fn previous_owner_is_fenced_and_detects_it() {
    for zones_count in [1, 3] {
        let (buckets, mut zombie) = TestBuckets::with_journal(zones_count, "a").await;
        assert_eq!(zombie.confirm_ownership().await, Ok(()));
        assert_eq!(buckets.recover_log(2).await, "ha");
        assert!(
            matches!(zombie.confirm_ownership().await, Err(TierError::Lost(reason)) if reason.contains("taken over the journal"))
        );
        zombie.write("log".into(), 2, "b".into());
        assert!(matches!(zombie.commit().await, Err(TierError::Lost(_))));
        assert_eq!(buckets.recover_log(3).await, "ha");
    }
}

#[tokio::test(start_paused = true)]
async fn any_two_of_three_buckets_suffice_but_one_does_not() {
    for outage in [Fault::Refused, Fault::Hangs] {
        let (buckets, mut journal) = TestBuckets::with_journal(3, "a").await;
        buckets.set_faults([Fault::None, Fault::None, outage]);
        journal.write("log".into(), 2, "b".into());
        journal.commit().await.unwrap();
        buckets.set_faults([outage, Fault::None, Fault::None]);
        assert_eq!(buckets.recover_log(2).await, "hab");
        buckets.set_faults([Fault::None, outage, Fault::None]);
        assert_eq!(buckets.recover_log(3).await, "hab");
        let (mut journal, _) = buckets.open(4).await.unwrap();
        buckets.set_faults([Fault::None, outage, outage]);
        assert!(matches!(journal.commit().await, Err(TierError::Unavailable(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn any_request_of_an_owner_may_get_no_response() {
    for position in 0..24 {
        let (store, bucket) = FaultyStore::bucket();
        let buckets = TestBuckets { zones: vec![(Arc::clone(&store), bucket.clone())], home: bucket };
        let (mut journal, dir) = buckets.open(1).await.unwrap();
        journal.create_file("log".into(), 8, &"h".into());
        fs::write(dir.path().join("table"), "rows").unwrap();
        store.inject_next(&[vec![Fault::None; position], vec![Fault::Hangs]].concat());
        let started = Instant::now();
        journal.write("log".into(), 1, "a".into());
        journal.commit().await.unwrap();
        journal.confirm_ownership().await.unwrap();
        let uploaded = journal.upload(dir.path().join("table")).await.unwrap();
        journal.put_file("table".into(), uploaded);
        journal.commit().await.unwrap();
        assert_eq!(buckets.recover_log(2).await, "ha");
        assert!(started.elapsed() < Duration::from_secs(1), "request {position}");
    }
}

#[tokio::test(start_paused = true)]
async fn released_objects_are_deleted_in_batches() {
    let (buckets, mut journal) = TestBuckets::with_journal(1, "a").await;
    for _ in 0..300 {
        journal.write("log".into(), 2, "b".into());
        journal.commit().await.unwrap();
    }
    let store = &buckets.zones[0].0;
    let count_before = store.deletions_count();
    journal.remove("log");
    journal.commit().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(store.deletions_count() - count_before, 2);
    assert_eq!(journal.location.slots.list().await.unwrap().filled().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_deletions_are_finished_later() {
    let (buckets, mut journal) = TestBuckets::with_journal(3, "a").await;
    for _ in 0..40 {
        journal.commit().await.unwrap();
    }
    buckets.set_faults([Fault::None, Fault::None, Fault::Refused]);
    journal.remove("log");
    journal.commit().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    journal.finish_deletions().await;
    assert!(journal.has_failed_deletions());
    buckets.set_faults([Fault::None; 3]);
    journal.finish_deletions().await;
    assert!(!journal.has_failed_deletions());
    assert_eq!(journal.location.slots.list().await.unwrap().filled_in(2).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn object_recovered_from_one_bucket_survives_the_loss_of_that_bucket() {
    let (buckets, mut journal) = TestBuckets::with_journal(3, "a").await;
    buckets.set_faults([Fault::None, Fault::Refused, Fault::Refused]);
    journal.write("log".into(), 2, "b".into());
    journal.commit().await.unwrap_err();
    buckets.set_faults([Fault::None, Fault::None, Fault::Refused]);
    assert_eq!(buckets.recover_log(2).await, "hab");
    buckets.set_faults([Fault::Refused, Fault::None, Fault::None]);
    assert_eq!(buckets.recover_log(3).await, "hab");
}

#[tokio::test(start_paused = true)]
async fn fence_is_kept_when_another_bucket_has_an_object_in_the_same_slot() {
    let (buckets, mut zombie) = TestBuckets::with_journal(3, "a").await;
    zombie.write("log".into(), 2, "b".into());
    buckets.set_faults([Fault::None, Fault::Refused, Fault::Refused]);
    zombie.commit().await.unwrap_err();
    buckets.set_faults([Fault::Refused, Fault::None, Fault::None]);
    assert_eq!(buckets.recover_log(2).await, "ha");
    buckets.set_faults([Fault::None; 3]);
    assert_eq!(buckets.recover_log(3).await, "ha");
    sleep(Duration::from_secs(1)).await;
    assert!(matches!(zombie.commit().await, Err(TierError::Lost(_))));
}

#[tokio::test(start_paused = true)]
async fn journal_survives_losing_each_bucket_in_turn() {
    let (mut buckets, mut journal) = TestBuckets::with_journal(3, "a").await;
    journal.write("log".into(), 2, "b".into());
    journal.commit().await.unwrap();
    for lost in 0..3 {
        buckets.zones[lost] = FaultyStore::bucket();
        assert_eq!(buckets.recover_log(2 + lost as u64).await, "hab");
    }
    buckets.zones = TestBuckets::new(3).zones;
    assert!(matches!(buckets.open(9).await, Err(TierError::Lost(reason)) if reason.contains("in other buckets")));
}

#[tokio::test(start_paused = true)]
async fn journal_is_not_opened_when_two_of_three_buckets_are_different_ones() {
    let (mut buckets, _) = TestBuckets::with_journal(3, "a").await;
    buckets.zones[1] = FaultyStore::bucket();
    buckets.zones[2] = FaultyStore::bucket();
    assert!(matches!(buckets.open(2).await, Err(TierError::Lost(reason)) if reason.contains("in other buckets")));
}

#[tokio::test(start_paused = true)]
async fn corrupt_object_is_read_from_another_bucket_or_rejected() {
    let (buckets, mut journal) = TestBuckets::with_journal(3, "a").await;
    journal.commit().await.unwrap();
    buckets.set_faults([Fault::Garbled, Fault::None, Fault::None]);
    assert_eq!(buckets.recover_log(2).await, "ha");
    let (buckets, _) = TestBuckets::with_journal(1, "a").await;
    buckets.zones[0].0.inject_always(Fault::Garbled);
    assert!(matches!(buckets.open(2).await, Err(TierError::Lost(reason)) if reason.contains("is corrupt")));
}

#[tokio::test(start_paused = true)]
async fn uploaded_files_are_restored_and_unreferenced_objects_are_deleted() {
    let (buckets, mut journal) = TestBuckets::with_journal(1, "a").await;
    let dir = tempdir().unwrap();
    let large: Vec<u8> = (0..PART_BYTES + 5).map(|at| at.to_le_bytes()[1]).collect();
    for (bytes, is_put) in [(&b"older"[..], true), (&large, true), (b"never named", false)] {
        fs::write(dir.path().join("table"), bytes).unwrap();
        let uploaded = journal.upload(dir.path().join("table")).await.unwrap();
        if is_put {
            journal.put_file("table".into(), uploaded);
        }
        journal.commit().await.unwrap();
    }
    journal.remove("log");
    journal.commit().await.unwrap();
    let (_, dir) = buckets.open(2).await.unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    assert!(fs::read(dir.path().join("table")).unwrap() == large);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(buckets.home.list_sizes("journal/class/files").await.unwrap().len(), 4, "two parts with their copies");
    let left = buckets.zones[0].1.list_sizes("journal/class").await.unwrap();
    assert_eq!(left.iter().filter(|(_, bytes)| *bytes > 8).count(), 1, "excluding claims and fences: {left:?}");
}

#[tokio::test(start_paused = true)]
async fn a_released_blob_stays_if_another_file_references_it() {
    let buckets = TestBuckets::new(1);
    let (mut journal, dir) = buckets.open(1).await.unwrap();
    fs::write(dir.path().join("table"), "rows").unwrap();
    let UploadedFile { blob, bytes } = journal.upload(dir.path().join("table")).await.unwrap();
    for name in ["table", "twin"] {
        journal.put_file(name.into(), UploadedFile { blob, bytes });
    }
    journal.remove("twin");
    journal.commit().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(crate::failures::skipped_deletions_total(), 1);
    let (_, dir) = buckets.open(2).await.unwrap();
    assert_eq!(fs::read(dir.path().join("table")).unwrap(), b"rows");
}

/// The acknowledged commits: the owner that wrote each entry number.
#[derive(Default)]
struct Acknowledged {
    entries: BTreeMap<u64, u8>,
    /// The last epoch in which anything was committed.
    epoch: u64,
}

/// Opens the journal, checks it against all earlier commits, and appends one-byte entries. Each file has four entries,
/// and the last three files are retained.
async fn run_owner(
    buckets: &TestBuckets,
    acknowledged: &RefCell<Acknowledged>,
    me: u8,
    entries_count: u64,
) -> Result<(), TierError> {
    let before = acknowledged.borrow().entries.clone();
    let (mut journal, dir) = buckets.open(me.into()).await?;
    let mut recovered = BTreeMap::new();
    for file in fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
        let first = 4 * file.file_name().to_str().unwrap().parse::<u64>().unwrap();
        recovered.extend((first..).zip(fs::read(file.path()).unwrap()).filter(|(_, owner)| *owner != 0));
    }
    let next = recovered.last_key_value().map_or(0, |(last, _)| last + 1);
    for (number, owner) in before.iter().filter(|(number, _)| **number + 8 >= next) {
        assert_eq!(recovered.get(number), Some(owner), "entry {number}, as recovered by owner {me}");
    }
    for number in next..next + entries_count {
        if number % 4 == 0 {
            journal.create_file((number / 4).to_string(), 4, &Bytes::new());
            journal.remove(&(number / 4).wrapping_sub(3).to_string());
        }
        journal.write((number / 4).to_string(), number % 4, vec![me].into());
        journal.commit().await?;
        assert_eq!(acknowledged.borrow_mut().entries.insert(number, me), None, "entry {number} is committed twice");
        let epoch = acknowledged.borrow().epoch.max(journal.next.epoch);
        acknowledged.borrow_mut().epoch = epoch;
        if number % 5 == 0 {
            journal.confirm_ownership().await?;
            assert_eq!(epoch, journal.next.epoch, "ownership was confirmed although a successor has committed");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
#[ignore = "very slow"]
async fn concurrent_owners_under_random_faults_neither_lose_nor_duplicate_commits() {
    let seeds: u64 = std::env::var("JOURNAL_SEEDS").map_or(150, |seeds| seeds.parse().unwrap());
    let mut entries_count = 0;
    let mut owners_count = 0;
    for seed in 1..=seeds {
        let buckets = Rc::new(TestBuckets::new(if seed % 4 == 0 { 1 } else { 3 }));
        let acknowledged = Rc::new(RefCell::default());
        (0..).zip(&buckets.zones).for_each(|(zone, (store, _))| store.set_random_faults(Some(3 * seed + zone)));
        let owners = async {
            let owner = |me: u8| {
                let buckets = Rc::clone(&buckets);
                let acknowledged = Rc::clone(&acknowledged);
                spawn_local(async move {
                    sleep(Duration::from_millis(u64::from(me).pow(2) * (seed % 50) * 20)).await;
                    // Most owners get fenced. A stalled owner is abandoned.
                    let _ = tokio::time::timeout(Duration::from_secs(600), run_owner(&buckets, &acknowledged, me, 60))
                        .await;
                })
            };
            for owner in (1..=6).map(owner).collect::<Vec<_>>() {
                owner.await.unwrap_or_else(|_| panic!("seed {seed}"));
            }
        };
        LocalSet::new().run_until(owners).await;
        buckets.zones.iter().for_each(|(store, _)| store.set_random_faults(None));
        entries_count += acknowledged.borrow().entries.len() as u64;
        owners_count += acknowledged.borrow().entries.values().collect::<BTreeSet<_>>().len() as u64;
        run_owner(&buckets, &acknowledged, 9, 1).await.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
    assert!(entries_count > 20 * seeds && 2 * owners_count > 3 * seeds, "{entries_count} of {owners_count} owners");
}

proptest! {
    #[test]
    fn mutated_object_with_a_valid_crc_is_decoded_or_rejected(at: prop::sample::Index, byte: u8, cut: bool) {
        let mut contents = JournalObject::default();
        contents.mark_stored(Slot::first(1));
        contents.files.insert("log".into(), StoredFile::Incremental { bytes: 8, head: "h".into(), since: Some(0) });
        contents.files.insert("table".into(), StoredFile::Whole { bytes: 8, blob: Blob { epoch: 1, number: 1 } });
        contents.writes.push(FileWrite { name: "log".into(), offset: 1, bytes: "a".into() });
        prop_assert_eq!(JournalObject::decode(&contents.encode()), Some(contents.clone()));
        let mut bytes = format::strip_checksum(&contents.encode()).unwrap().to_vec();
        let at = at.index(bytes.len());
        if cut { bytes.truncate(at) } else { bytes[at] = byte }
        let read = JournalObject::decode(&format::append_checksum(bytes));
        prop_assert!(read.is_none_or(|read| !cut && read.files.keys().all(|name| !name.contains('/'))));
    }
}
