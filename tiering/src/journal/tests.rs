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
use crate::weather::{Fault, Weather};

struct Sky {
    zones: Vec<(Arc<Weather>, Bucket)>,
    home: Bucket,
}

impl Sky {
    fn new(zones_count: usize) -> Self {
        Self { zones: (0..zones_count).map(|_| Weather::bucket()).collect(), home: Weather::bucket().1 }
    }

    async fn open(&self, nonce: u64) -> Result<(Journal, TempDir), Failure> {
        let place =
            Place::new("class", self.zones.iter().map(|(_, bucket)| bucket.clone()).collect(), self.home.clone());
        let dir = tempdir().unwrap();
        Ok((Journal::open(Arc::new(place), dir.path(), nonce).await?, dir))
    }

    /// Creates a journal with one 8-byte file, `log`, that contains "h" followed by `first`.
    async fn begun(zones_count: usize, first: &'static str) -> (Self, Journal) {
        let sky = Self::new(zones_count);
        let (mut journal, _) = sky.open(1).await.unwrap();
        journal.make("log".into(), 8, &"h".into());
        journal.write("log".into(), 1, first.into());
        journal.commit().await.unwrap();
        (sky, journal)
    }

    async fn found(&self, nonce: u64) -> String {
        let (_, dir) = self.open(nonce).await.unwrap();
        fs::read_to_string(dir.path().join("log")).unwrap().trim_end_matches('\0').to_owned()
    }

    /// Sets a permanent fault for each bucket.
    fn is(&self, faults: [Fault; 3]) {
        self.zones.iter().zip(faults).for_each(|((weather, _), fault)| weather.always(fault));
    }
}

#[tokio::test(start_paused = true)]
async fn whoever_had_it_before_commits_nothing_more_and_finds_that_out() {
    for zones_count in [1, 3] {
        let (sky, mut zombie) = Sky::begun(zones_count, "a").await;
        assert_eq!(zombie.confirm().await, Ok(()));
        assert_eq!(sky.found(2).await, "ha");
        assert!(matches!(zombie.confirm().await, Err(Failure::Lost(why)) if why.contains("taken over the journal")));
        zombie.write("log".into(), 2, "b".into());
        assert!(matches!(zombie.commit().await, Err(Failure::Lost(_))));
        assert_eq!(sky.found(3).await, "ha");
    }
}

#[tokio::test(start_paused = true)]
async fn any_two_of_three_buckets_have_all_and_one_is_too_few() {
    for away in [Fault::Refused, Fault::Hangs] {
        let (sky, mut journal) = Sky::begun(3, "a").await;
        sky.is([Fault::None, Fault::None, away]);
        journal.write("log".into(), 2, "b".into());
        journal.commit().await.unwrap();
        sky.is([away, Fault::None, Fault::None]);
        assert_eq!(sky.found(2).await, "hab");
        sky.is([Fault::None, away, Fault::None]);
        assert_eq!(sky.found(3).await, "hab");
        let (mut journal, _) = sky.open(4).await.unwrap();
        sky.is([Fault::None, away, away]);
        assert!(matches!(journal.commit().await, Err(Failure::NotNow(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn what_was_found_in_one_bucket_stays_though_that_be_lost() {
    let (sky, mut journal) = Sky::begun(3, "a").await;
    sky.is([Fault::None, Fault::Refused, Fault::Refused]);
    journal.write("log".into(), 2, "b".into());
    journal.commit().await.unwrap_err();
    sky.is([Fault::None, Fault::None, Fault::Refused]);
    assert_eq!(sky.found(2).await, "hab");
    sky.is([Fault::Refused, Fault::None, Fault::None]);
    assert_eq!(sky.found(3).await, "hab");
}

#[tokio::test(start_paused = true)]
async fn a_fence_stays_where_another_bucket_has_an_object_of_its_name() {
    let (sky, mut zombie) = Sky::begun(3, "a").await;
    zombie.write("log".into(), 2, "b".into());
    sky.is([Fault::None, Fault::Refused, Fault::Refused]);
    zombie.commit().await.unwrap_err();
    sky.is([Fault::Refused, Fault::None, Fault::None]);
    assert_eq!(sky.found(2).await, "ha");
    sky.is([Fault::None; 3]);
    assert_eq!(sky.found(3).await, "ha");
    sleep(Duration::from_secs(1)).await;
    assert!(matches!(zombie.commit().await, Err(Failure::Lost(_))));
}

#[tokio::test(start_paused = true)]
async fn all_buckets_may_lose_their_objects_one_after_the_other() {
    let (mut sky, mut journal) = Sky::begun(3, "a").await;
    journal.write("log".into(), 2, "b".into());
    journal.commit().await.unwrap();
    for lost in 0..3 {
        sky.zones[lost] = Weather::bucket();
        assert_eq!(sky.found(2 + lost as u64).await, "hab");
    }
    sky.zones = Sky::new(3).zones;
    assert!(matches!(sky.open(9).await, Err(Failure::Lost(why)) if why.contains("in other buckets")));
}

#[tokio::test(start_paused = true)]
async fn journal_is_not_opened_when_two_of_three_buckets_are_different_ones() {
    let (mut sky, _) = Sky::begun(3, "a").await;
    (sky.zones[1], sky.zones[2]) = (Weather::bucket(), Weather::bucket());
    assert!(matches!(sky.open(2).await, Err(Failure::Lost(why)) if why.contains("in other buckets")));
}

#[tokio::test(start_paused = true)]
async fn damage_is_made_up_for_by_another_bucket_or_refused() {
    let (sky, mut journal) = Sky::begun(3, "a").await;
    journal.commit().await.unwrap();
    sky.is([Fault::Garbled, Fault::None, Fault::None]);
    assert_eq!(sky.found(2).await, "ha");
    let (sky, _) = Sky::begun(1, "a").await;
    sky.zones[0].0.always(Fault::Garbled);
    assert!(matches!(sky.open(2).await, Err(Failure::Lost(why)) if why.contains("is corrupt")));
}

#[tokio::test(start_paused = true)]
async fn whole_files_come_back_and_what_nobody_needs_is_deleted() {
    let (sky, mut journal) = Sky::begun(1, "a").await;
    let dir = tempdir().unwrap();
    let large: Vec<u8> = (0..PART_BYTES + 5).map(|at| at.to_le_bytes()[1]).collect();
    for (bytes, is_put) in [(&b"older"[..], true), (&large, true), (b"never named", false)] {
        fs::write(dir.path().join("table"), bytes).unwrap();
        let uploaded = journal.upload(dir.path().join("table")).await.unwrap();
        if is_put {
            journal.put("table".into(), uploaded);
        }
        journal.commit().await.unwrap();
    }
    journal.remove("log");
    journal.commit().await.unwrap();
    let (_, dir) = sky.open(2).await.unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    assert!(fs::read(dir.path().join("table")).unwrap() == large);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(sky.home.sizes("journal/class/files").await.unwrap().len(), 2);
    let left = sky.zones[0].1.sizes("journal/class").await.unwrap();
    assert_eq!(left.iter().filter(|(_, bytes)| *bytes > 8).count(), 1, "excluding claims and fences: {left:?}");
}

/// The acknowledged commits: the owner that wrote each entry number.
#[derive(Default)]
struct Told {
    entries: BTreeMap<u64, u8>,
    /// The last epoch in which anything was committed.
    epoch: u64,
}

/// Opens the journal, checks it against all earlier commits, and appends one-byte entries. Each file has four entries,
/// and the last three files are retained.
async fn own(sky: &Sky, told: &RefCell<Told>, me: u8, entries_count: u64) -> Result<(), Failure> {
    let before = told.borrow().entries.clone();
    let (mut journal, dir) = sky.open(me.into()).await?;
    let mut found = BTreeMap::new();
    for file in fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
        let first = 4 * file.file_name().to_str().unwrap().parse::<u64>().unwrap();
        found.extend((first..).zip(fs::read(file.path()).unwrap()).filter(|(_, owner)| *owner != 0));
    }
    let next = found.last_key_value().map_or(0, |(last, _)| last + 1);
    for (number, owner) in before.iter().filter(|(number, _)| **number + 8 >= next) {
        assert_eq!(found.get(number), Some(owner), "entry {number}, as recovered by owner {me}");
    }
    for number in next..next + entries_count {
        if number % 4 == 0 {
            journal.make((number / 4).to_string(), 4, &Bytes::new());
            journal.remove(&(number / 4).wrapping_sub(3).to_string());
        }
        journal.write((number / 4).to_string(), number % 4, vec![me].into());
        journal.commit().await?;
        assert_eq!(told.borrow_mut().entries.insert(number, me), None, "entry {number} is committed twice");
        let epoch = told.borrow().epoch.max(journal.next.epoch);
        told.borrow_mut().epoch = epoch;
        if number % 5 == 0 {
            journal.confirm().await?;
            assert_eq!(epoch, journal.next.epoch, "ownership was confirmed although a successor has committed");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn owners_that_overlap_in_a_storm_lose_nothing_and_commit_nothing_twice() {
    let seeds: u64 = std::env::var("JOURNAL_SEEDS").map_or(150, |seeds| seeds.parse().unwrap());
    let (mut entries_count, mut owners_count) = (0, 0);
    for seed in 1..=seeds {
        let (sky, told) = (Rc::new(Sky::new(if seed % 4 == 0 { 1 } else { 3 })), Rc::new(RefCell::default()));
        (0..).zip(&sky.zones).for_each(|(zone, (weather, _))| weather.storm(Some(3 * seed + zone)));
        let owners = async {
            let owner = |me: u8| {
                let (sky, told) = (Rc::clone(&sky), Rc::clone(&told));
                spawn_local(async move {
                    sleep(Duration::from_millis(u64::from(me).pow(2) * (seed % 50) * 20)).await;
                    // Most owners get fenced. A stalled owner is abandoned.
                    let _ = tokio::time::timeout(Duration::from_secs(600), own(&sky, &told, me, 60)).await;
                })
            };
            for owner in (1..=6).map(owner).collect::<Vec<_>>() {
                owner.await.unwrap_or_else(|_| panic!("seed {seed}"));
            }
        };
        LocalSet::new().run_until(owners).await;
        sky.zones.iter().for_each(|(weather, _)| weather.storm(None));
        entries_count += told.borrow().entries.len() as u64;
        owners_count += told.borrow().entries.values().collect::<BTreeSet<_>>().len() as u64;
        own(&sky, &told, 9, 1).await.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
    assert!(entries_count > 20 * seeds && 2 * owners_count > 3 * seeds, "{entries_count} of {owners_count} owners");
}

proptest! {
    #[test]
    fn an_object_with_any_bytes_under_a_right_crc_is_read_or_refused(at: prop::sample::Index, byte: u8, cut: bool) {
        let mut contents = Contents::default();
        contents.stored_at(Slot::first(1));
        contents.files.insert("log".into(), Kept::Written { bytes: 8, head: "h".into(), since: Some(0) });
        contents.files.insert("table".into(), Kept::Whole { bytes: 8, blob: Blob { epoch: 1, number: 1 } });
        contents.writes.push(Write { name: "log".into(), offset: 1, bytes: "a".into() });
        prop_assert_eq!(Contents::decode(&contents.encode()), Some(contents.clone()));
        let mut bytes = contents::unsealed(&contents.encode()).unwrap().to_vec();
        let at = at.index(bytes.len());
        if cut { bytes.truncate(at) } else { bytes[at] = byte }
        let read = Contents::decode(&contents::sealed(bytes));
        prop_assert!(read.is_none_or(|read| !cut && read.files.keys().all(|name| !name.contains('/'))));
    }
}
