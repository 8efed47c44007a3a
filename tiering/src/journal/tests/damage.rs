//! Journal tests in which stored objects are corrupted, truncated and removed.

use super::*;

/// A journal of one-byte entries and a whole file, with the files that a new owner must find.
struct Model {
    buckets: TestBuckets,
    journal: Journal,
    files: BTreeMap<String, Vec<u8>>,
    entries_count: u64,
    rng_state: u64,
}

impl Model {
    async fn new(seed: u64) -> Self {
        let buckets = TestBuckets::new(if seed.is_multiple_of(3) { 3 } else { 1 });
        let (journal, _) = buckets.open(0).await.unwrap();
        Self { buckets, journal, files: BTreeMap::new(), entries_count: 0, rng_state: seed }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.rng_state = self.rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.rng_state >> 33).unwrap() % bound
    }

    /// Commits some entries. Each file has four, and the last two files are retained.
    async fn write(&mut self) {
        for _ in 0..self.below(7) {
            let (file, offset) = (self.entries_count / 4, self.entries_count % 4);
            self.entries_count += 1;
            if offset == 0 {
                self.journal.create_file(file.to_string(), 4, &Bytes::new());
                self.files.insert(file.to_string(), vec![0; 4]);
                self.journal.remove(&file.wrapping_sub(2).to_string());
                self.files.remove(&file.wrapping_sub(2).to_string());
            }
            let byte = self.entries_count.to_le_bytes()[0];
            self.journal.write(file.to_string(), offset, vec![byte].into());
            self.files.get_mut(&file.to_string()).unwrap()[usize::try_from(offset).unwrap()] = byte;
            if self.below(5) == 0 {
                let table = tempfile::NamedTempFile::new().unwrap();
                fs::write(table.path(), [byte; 9]).unwrap();
                let uploaded = self.journal.upload(table.path().to_owned()).await.unwrap();
                self.journal.put_file("table".into(), uploaded);
                self.files.insert("table".into(), vec![byte; 9]);
            }
            self.journal.commit().await.unwrap();
            if self.below(3) == 0 {
                self.copy().await;
            }
        }
        self.copy().await;
    }

    async fn copy(&mut self) {
        let copied = self.journal.copy().await;
        self.journal.finish_upkeep(copied);
        sleep(Duration::from_secs(1)).await;
    }

    async fn scrub(&mut self) {
        let scrubbed = self.journal.scrub().await;
        self.journal.finish_upkeep(scrubbed);
    }

    /// Returns the objects other than fences and the slots that identify owners, which have no contents to lose.
    async fn objects(&self) -> Vec<(Bucket, String, Bytes)> {
        let mut objects = Vec::new();
        for bucket in self.buckets.zones.iter().map(|(_, bucket)| bucket).chain([&self.buckets.home]) {
            for name in bucket.list_all().await.unwrap() {
                let object = bucket.get_object(&name).await.unwrap();
                objects.extend((object.len() > 8 || name.contains("begun")).then(|| (bucket.clone(), name, object)));
            }
        }
        objects
    }

    /// Damages one object, and returns it as it was.
    async fn damage(&mut self) -> (Bucket, String, Bytes) {
        let mut objects = self.objects().await;
        let (bucket, name, object) = objects.swap_remove(self.below(objects.len()));
        let mut bytes = object.to_vec();
        match if bytes.is_empty() { 0 } else { self.below(4) } {
            0 => {
                bucket.delete(&name).await.unwrap();
                return (bucket, name, object);
            }
            1 => bytes.clear(),
            2 => bytes.truncate(self.below(object.len())),
            _ => bytes[self.below(object.len())] ^= 1 << self.below(8),
        }
        bucket.overwrite(&name, bytes.into()).await.unwrap();
        (bucket, name, object)
    }

    /// Asserts that each commit of a journal with one bucket has an intact copy.
    async fn check_copies(&self, context: &str) {
        let location = &self.journal.location;
        let bundles = location.list_bundles().await.unwrap();
        for slot in self.journal.contents.referenced_slots().filter(|_| location.needs_copies()) {
            let bundle = bundle_of(&bundles, slot).unwrap_or_else(|| panic!("{context}: {slot:?} has no bundle"));
            assert!(location.read_copy(slot, bundle).await.unwrap().is_some(), "{context}: {bundle:?} is corrupt");
        }
    }

    async fn reopen(&mut self, context: &str) {
        let nonce = self.rng_state;
        let (journal, dir) = self.buckets.open(nonce).await.unwrap_or_else(|error| panic!("{context}: {error}"));
        let files = fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
        let found = files.map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap()));
        assert_eq!(found.collect::<BTreeMap<_, _>>(), self.files, "{context}");
        self.journal = journal;
        self.copy().await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_bad_object_loses_nothing_and_the_scrubber_repairs_it() {
    for seed in 0..std::env::var("JOURNAL_SEEDS").map_or(15, |seeds| seeds.parse().unwrap()) {
        let mut model = Model::new(seed).await;
        for _ in 0..6 {
            model.write().await;
            let (bucket, name, object) = model.damage().await;
            let context = format!("seed {seed}, {name}");
            if model.below(2) == 0 || name.contains("begun") {
                model.reopen(&context).await;
                model.scrub().await;
            } else {
                model.scrub().await;
                assert!(name.contains("-copy-") || bucket.get_object(&name).await == Ok(object), "{context}");
            }
            model.check_copies(&context).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_copy_outlives_its_object() {
    for seed in 0..8 {
        let mut model = Model::new(3 * seed + 1).await;
        for _ in 0..6 {
            model.write().await;
            if model.below(3) == 0 {
                model.reopen("intact").await;
            }
            let bundles = model.journal.location.list_bundles().await.unwrap();
            let oldest = bundles.iter().map(|bundle| bundle.first).min();
            assert_eq!(oldest, model.journal.contents.referenced_slots().next(), "seed {seed}");
            model.check_copies("intact").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_last_object_without_an_intact_copy_is_named_and_not_taken_for_the_end() {
    let (buckets, mut journal) = TestBuckets::with_journal(1, "a").await;
    journal.copy().await;
    let last = Slot::first(1).advance(1);
    let name = journal.location.slots.name(last);
    buckets.zones[0].1.delete(&name).await.unwrap();
    let copy = journal.location.bundle_name(Bundle { first: last, count: 1 });
    buckets.home.overwrite(&copy, "corrupt".into()).await.unwrap();
    assert!(matches!(buckets.open(2).await, Err(TierError::Lost(reason)) if reason.contains(&name)));
}

#[tokio::test(start_paused = true)]
async fn a_salvage_keeps_all_other_commits_and_the_bytes_of_a_corrupt_one() {
    let (buckets, mut journal) = TestBuckets::with_journal(1, "a").await;
    for (offset, bytes) in [(2, "b"), (3, "c"), (4, "de")] {
        journal.write("log".into(), offset, bytes.into());
        journal.commit().await.unwrap();
    }
    let bucket = &buckets.zones[0].1;
    let [missing, corrupt] = [2, 4].map(|at| journal.location.slots.name(Slot::first(1).advance(at)));
    bucket.delete(&missing).await.unwrap();
    let mut object = bucket.get_object(&corrupt).await.unwrap().to_vec();
    *object.iter_mut().nth_back(4).unwrap() = b'!';
    bucket.overwrite(&corrupt, object.into()).await.unwrap();
    assert!(matches!(buckets.open(2).await, Err(TierError::Lost(_))));

    let dir = tempdir().unwrap();
    let lost = admin::salvage(&journal.location, dir.path()).await.unwrap();
    assert!(matches!(&lost[..], [first, last] if first.contains(&missing) && last.contains(&corrupt)), "{lost:?}");
    assert_eq!(fs::read(dir.path().join("log")).unwrap(), b"ha\0cd!\0\0");
}

#[tokio::test(start_paused = true)]
async fn pruning_deletes_what_a_previous_owner_has_stored_late() {
    let (buckets, mut previous) = TestBuckets::with_journal(1, "deleted").await;
    let late_copy = previous.copy();
    let (mut journal, _) = buckets.open(2).await.unwrap();
    let bucket = &buckets.zones[0].1;
    let name = journal.location.slots.name(Slot::first(2));
    let object = bucket.get_object(&name).await.unwrap();
    journal.remove("log");
    journal.commit().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    late_copy.await;
    assert!(!journal.location.list_bundles().await.unwrap().is_empty());
    let restored = journal.location.slots.name(Slot::first(1).advance(1));
    for name in [&name, &restored] {
        bucket.overwrite(name, object.clone()).await.unwrap();
    }

    assert!(journal.prune().await);
    assert_eq!(journal.location.list_bundles().await.unwrap(), []);
    let listed = journal.location.slots.list().await.unwrap();
    assert_eq!(listed.filled().collect::<Vec<_>>(), [Slot::first(2).advance(1)]);
    buckets.zones[0].0.inject_always(Fault::Refused);
    assert!(!journal.prune().await);
}

#[tokio::test(start_paused = true)]
async fn verification_names_a_needed_commit_only_if_it_has_no_copy() {
    let (buckets, mut journal) = TestBuckets::with_journal(1, "a").await;
    journal.write("log".into(), 2, "b".into());
    journal.commit().await.unwrap();
    journal.copy().await;
    let place = &journal.location;
    let name = place.slots.name(journal.contents.referenced_slots().next().unwrap());
    buckets.zones[0].1.delete(&name).await.unwrap();
    assert_eq!(admin::find_lost_objects(place).await, Ok(Vec::new()));

    for bundle in place.list_bundles().await.unwrap() {
        buckets.home.delete(&place.bundle_name(bundle)).await.unwrap();
    }
    assert_eq!(admin::find_lost_objects(place).await, Ok(vec![name]));
}
