//! Model-based test of lookups. A simulated log appends, seals, trims, relocates and merges, and each lookup is
//! compared with the list of all rows.

mod common;

use std::collections::{BTreeMap, BTreeSet};

use common::{Disk, image, open};
use model::{GroupId, StreamId};
use proptest::prelude::*;
use table::{
    BlockId, CursorStep, FileId, FileOffset, Key, ManifestEdit, MergePlan, MergeProgress, MissingTable, Row, Seek,
    SeekGoal, Table, TableId, TableInfo, TableSet,
};

const GROUP: GroupId = GroupId(3);
const STREAMS: u64 = 3;

#[derive(Debug, Clone)]
enum Op {
    /// Appends `rows` rows to a stream. Each row skips `skipped` sequence numbers, covers `numbers` more, advances the
    /// timestamp by `later`, and arrives at `arrived_s`.
    Append { stream: u64, rows: u32, numbers: u32, skipped: u64, later: u64, arrived_s: u32 },
    /// Seals the current segment.
    Seal,
    /// Trims the first `percent` percent of a stream.
    Trim { stream: u64, percent: u64 },
    /// Relocates the live rows of a sealed segment, splitting each into `parts` rows, and optionally deletes the
    /// segment.
    Move { which: usize, parts: u64, delete: bool },
    /// Merges `count` adjacent tables.
    Merge { which: usize, count: usize },
}

fn op() -> impl Strategy<Value = Op> {
    let append = (
        1..=STREAMS,
        prop_oneof![1u32..4, 1u32..200],
        1u32..40,
        prop_oneof![3 => Just(0u64), 1 => 0u64..9],
        0u64..3,
        0u32..100,
    );
    prop_oneof![
        40 => append.prop_map(|(stream, rows, numbers, skipped, later, arrived_s)| {
            Op::Append { stream, rows, numbers, skipped, later, arrived_s }
        }),
        6 => Just(Op::Seal),
        1 => (1..=STREAMS, 0u64..100).prop_map(|(stream, percent)| Op::Trim { stream, percent }),
        2 => (any::<usize>(), 1u64..3, any::<bool>()).prop_map(|(which, parts, delete)| Op::Move { which, parts, delete }),
        2 => (any::<usize>(), 1usize..=8).prop_map(|(which, count)| Op::Merge { which, count }),
    ]
}

#[derive(Default)]
struct Log {
    set: TableSet,
    disk: Disk,
    /// The rows of each file that exists.
    files: BTreeMap<FileId, Vec<Row>>,
    current: u64,
    offset: u64,
    /// The next sequence number and timestamp of each stream.
    tails: BTreeMap<u64, (u64, u64)>,
    trims: BTreeMap<u64, u64>,
}

impl Log {
    fn apply(&mut self, op: &Op) {
        match *op {
            Op::Append { stream, rows, numbers, skipped, later, arrived_s } => (0..rows).for_each(|_| {
                let tail = self.tails.entry(stream).or_default();
                let first_seq_num = tail.0 + skipped;
                *tail = (first_seq_num + u64::from(numbers), tail.1 + later);
                let (end_seq_num, last_timestamp) = *tail;
                self.put(Row {
                    key: Key { group: GROUP, stream: StreamId(stream), first_seq_num },
                    end_seq_num,
                    first_timestamp: last_timestamp - later,
                    last_timestamp,
                    location: FileOffset { file: FileId(0), offset: 0 },
                    span_bytes: numbers * 100,
                    frames_bytes: numbers * 70,
                    frames_count: numbers,
                    records_count: numbers,
                    metered_bytes: numbers * 50,
                    arrived_s,
                });
            }),
            Op::Seal => self.seal(),
            Op::Trim { stream, percent } => {
                let tail = self.tails.get(&stream).map_or(0, |tail| tail.0);
                let trim = self.trims.entry(stream).or_default();
                *trim = (*trim).max(tail * percent / 100);
            }
            Op::Move { which, parts, delete } => {
                self.seal();
                let Some(file) = nth(self.files.keys(), which).copied() else { return };
                for row in self.files[&file].clone() {
                    self.move_row(&row, parts);
                }
                // Lookups see only tables, so seal the segment to make the copies visible.
                self.seal();
                if delete {
                    self.files.remove(&file);
                }
            }
            Op::Merge { which, count } => {
                let tables = self.set.manifest().tables();
                let start = if tables.is_empty() { return } else { which % tables.len() };
                let inputs = tables[start..].iter().take(count).map(|table| table.id).collect();
                self.merge(&MergePlan { inputs, level: 1 });
            }
        }
    }

    /// Writes a row's frames at the end of the log.
    fn put(&mut self, row: Row) {
        let place = FileOffset { file: FileId(self.current + 1), offset: self.offset };
        self.offset += u64::from(row.span_bytes);
        self.files.entry(place.file).or_default().push(Row { location: place, ..row });
    }

    fn move_row(&mut self, row: &Row, parts: u64) {
        let trim = self.trims.get(&row.key.stream.0).copied().unwrap_or(0);
        let first = row.key.first_seq_num.max(trim);
        let Some(left) = row.end_seq_num.checked_sub(first).filter(|left| *left > 0) else { return };
        let parts = parts.min(left);
        let middle = row.first_timestamp.midpoint(row.last_timestamp);
        for part in 0..parts {
            let from = first + left * part / parts;
            let to = first + left * (part + 1) / parts;
            self.put(Row {
                key: Key { first_seq_num: from, ..row.key },
                end_seq_num: to,
                first_timestamp: if part == 0 { row.first_timestamp } else { middle },
                last_timestamp: if part + 1 == parts { row.last_timestamp } else { middle },
                records_count: u32::try_from(to - from).expect("few"),
                ..*row
            });
        }
    }

    fn seal(&mut self) {
        let file = FileId(self.current + 1);
        let Some(mut rows) = self.files.get(&file).cloned() else { return };
        rows.sort_by_key(|row| row.key);
        let id = self.set.manifest().next_id();
        let (info, image) = image(id, 0, &rows);
        self.install(&ManifestEdit { add: vec![info], remove: vec![] }, [open(&image)]);
        self.disk.store(info, image);
        self.current += 1;
        self.offset = 0;
    }

    fn install(&mut self, edit: &ManifestEdit, opened: impl IntoIterator<Item = Table>) {
        let manifest = self.set.manifest().with_edit(edit).expect("the edit is valid");
        self.set.install(manifest, opened).expect("all tables are supplied");
        self.set.take_unused();
    }

    fn merge(&mut self, plan: &MergePlan) {
        let id = self.set.manifest().next_id();
        let mut merge = self.set.merge(plan, id).expect("the inputs exist");
        let files = &self.files;
        let trims = &self.trims;
        let keep = |row: &Row| {
            let trim = trims.get(&row.key.stream.0).copied().unwrap_or(0);
            row.end_seq_num > trim && files.contains_key(&row.location.file)
        };
        let progress = merge.step(|at| Some(self.disk.block(at)), keep, &mut u32::MAX.clone());
        assert!(matches!(progress, MergeProgress::Done));
        let mut edit = ManifestEdit { add: vec![], remove: plan.inputs.clone() };
        let mut image = merge.take();
        let mut opened = None;
        if let Some(built) = merge.finish() {
            image.extend(built.bytes);
            edit.add.push(built.info);
            opened = Some(open(&image));
            self.disk.store(built.info, image);
        }
        self.install(&edit, opened);
    }

    /// Returns the rows of a stream in sealed segments.
    fn rows(&self, stream: u64) -> Vec<Row> {
        let sealed = self.files.iter().filter(|(file, _)| file.0 <= self.current);
        sealed.flat_map(|(_, rows)| rows).filter(|row| row.key.stream.0 == stream).copied().collect()
    }

    /// Runs a lookup, supplying only the block it requested last, and compares the rows with the model.
    fn check(&self, seek: Seek, budget: u32) {
        let rows = self.rows(seek.stream.0);
        let files: BTreeSet<_> = rows.iter().map(|row| row.location.file).collect();
        let Some((first, last)) = files.first().zip(files.last()) else { return };
        let mut lookup = self.set.lookup(seek, *first..=*last);
        let mut fetched: Option<BlockId> = None;
        let mut seek = seek;
        let mut found_count = 0;
        while found_count < 50 {
            let step = lookup.step(
                |at| fetched.filter(|fetched| *fetched == at).map(|at| self.disk.block(at)),
                |row| self.files.contains_key(&row.location.file),
                &mut budget.clone(),
            );
            let reaches = |row: &&Row| match seek.goal {
                SeekGoal::Any => true,
                SeekGoal::Timestamp(timestamp) => row.last_timestamp >= timestamp,
                SeekGoal::ArrivedAfter(cutoff_s) => row.arrived_s > cutoff_s,
            };
            let candidates = || rows.iter().filter(|row| row.end_seq_num > seek.from_seq_num).filter(reaches);
            match step {
                CursorStep::NeedBlock(at) => {
                    assert_ne!(fetched, Some(at), "a fetched block is not requested again");
                    fetched = Some(at);
                    continue;
                }
                CursorStep::Paused => continue,
                CursorStep::Done => return assert_eq!(candidates().next(), None, "{seek:?}"),
                CursorStep::Found(row) => {
                    assert!(candidates().any(|candidate| *candidate == row), "{seek:?}: {row:?}");
                    // Any copy is acceptable, as long as no other row starts earlier.
                    let begin = |row: &Row| row.key.first_seq_num.max(seek.from_seq_num);
                    let first = candidates().min_by_key(|row| begin(row)).expect("the found row is a candidate");
                    let is_copy = first.covers(begin(&row)) && row.location > first.location;
                    assert!(begin(&row) == begin(first) || is_copy, "{seek:?}: {first:?} comes before {row:?}");
                    seek = Seek { from_seq_num: row.end_seq_num, goal: SeekGoal::Any, ..seek };
                    assert_eq!(*lookup.seek(), seek);
                    found_count += 1;
                }
            }
        }
    }
}

fn nth<T>(items: impl ExactSizeIterator<Item = T>, which: usize) -> Option<T> {
    let len = items.len();
    let mut items = items;
    items.nth(which.checked_rem(len)?)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn lookup_matches_the_model(
        ops in prop::collection::vec(op(), 1..300),
        queries in prop::collection::vec((1..=STREAMS, 0u64..1050, 0u64..1050, 0u32..100), 1..12),
        budget in prop_oneof![1u32..5, Just(u32::MAX)],
    ) {
        let mut log = Log::default();
        for op in &ops {
            log.apply(op);
            if let Some(plan) = log.set.manifest().next_merge(|_| false) {
                log.merge(&plan);
            }
        }
        log.seal();
        for (stream, part, part_of_time, arrived_s) in queries {
            let tail = log.tails.get(&stream).copied().unwrap_or_default();
            let seq_num = tail.0 * part / 1000;
            let timestamp = tail.1 * part_of_time / 1000;
            // Reads never start below the trim point, where relocated rows may be missing.
            let from_seq_num = seq_num.max(log.trims.get(&stream).copied().unwrap_or(0));
            for goal in [SeekGoal::Any, SeekGoal::Timestamp(timestamp), SeekGoal::ArrivedAfter(arrived_s)] {
                log.check(Seek { group: GROUP, stream: StreamId(stream), from_seq_num, goal }, budget);
            }
        }
    }
}

#[test]
fn tiered_compaction_keeps_the_table_count_logarithmic() {
    let mut log = Log::default();
    for segment in 0..600u64 {
        log.apply(&Op::Append { stream: 1, rows: 1, numbers: 1, skipped: 0, later: 1, arrived_s: 7 });
        log.apply(&Op::Seal);
        while let Some(plan) = log.set.manifest().next_merge(|_| false) {
            log.merge(&plan);
        }
        let levels: Vec<_> = log.set.manifest().tables().iter().map(|table| table.level).collect();
        let mut octal: Vec<_> =
            (0..4).rev().flat_map(|level| vec![level; ((segment + 1) >> (3 * level) & 7) as usize]).collect();
        octal.truncate(levels.len());
        assert_eq!(levels, octal, "the tables per level equal the octal digits of the segment count");
    }
    let seek = Seek { group: GROUP, stream: StreamId(1), from_seq_num: 3, goal: SeekGoal::Any };
    assert_eq!(log.set.lookup(seek, FileId(4)..=FileId(4)).needed_blocks().count(), 1, "a single file needs one table");
    assert_eq!(
        log.set.lookup(seek, FileId(1)..=FileId(600)).needed_blocks().count(),
        1 + 1 + 3,
        "600 is 1130 in octal"
    );
}

#[test]
fn newest_tables_are_searched_first() {
    let mut log = Log::default();
    for _ in 0..7 {
        log.apply(&Op::Append { stream: 1, rows: 1, numbers: 1, skipped: 0, later: 1, arrived_s: 7 });
        log.apply(&Op::Seal);
    }
    for (seq_num, tables) in [(6, vec![7]), (4, vec![7, 6, 5]), (99, vec![7, 6, 5, 4, 3, 2, 1])] {
        let seek = Seek { group: GROUP, stream: StreamId(1), from_seq_num: seq_num, goal: SeekGoal::Any };
        let mut searched = Vec::new();
        let mut lookup = log.set.lookup(seek, FileId(1)..=FileId(7));
        let blocks = |at: BlockId| {
            searched.push(at.table.0);
            Some(log.disk.block(at))
        };
        lookup.step(blocks, |_| true, &mut u32::MAX.clone());
        assert_eq!(searched, tables, "for {seq_num}");
    }
}

#[test]
fn install_requires_the_tables_of_the_manifest() {
    let table = |file| image(TableId(1), 0, &[common::quiet_row(1, 1, file)]);
    let (info, right) = table(1);
    let manifest = TableSet::default().manifest().with_edit(&ManifestEdit { add: vec![info], remove: vec![] }).unwrap();
    let mut set = TableSet::default();
    assert_eq!(set.install(manifest.clone(), []), Err(MissingTable(TableId(1))));
    assert_eq!(
        set.install(manifest.clone(), [open(&table(2).1)]),
        Err(MissingTable(TableId(1))),
        "a different table with the same ID"
    );
    assert!(set.manifest().tables().is_empty(), "nothing has changed");
    assert_eq!(set.install(manifest, [open(&right)]), Ok(()));
}

#[test]
fn removed_table_is_retained_until_its_last_reader_finishes() {
    let mut log = Log::default();
    log.apply(&Op::Append { stream: 1, rows: 1, numbers: 1, skipped: 0, later: 1, arrived_s: 7 });
    log.apply(&Op::Seal);
    let info: TableInfo = log.set.manifest().tables()[0];
    let seek = Seek { group: GROUP, stream: StreamId(1), from_seq_num: 0, goal: SeekGoal::Any };
    let mut lookup = log.set.lookup(seek, FileId(1)..=FileId(1));
    let without = log.set.manifest().with_edit(&ManifestEdit { add: vec![], remove: vec![info.id] }).unwrap();
    log.set.install(without, []).unwrap();
    assert_eq!(log.set.take_unused(), []);
    assert!(log.set.table(info.id).is_some() && log.set.memory_bytes() > 0);
    let step = lookup.step(|at| Some(log.disk.block(at)), |_| true, &mut u32::MAX.clone());
    assert!(matches!(step, CursorStep::Found(_)));
    drop(lookup);
    log.disk = Disk::default();
    assert_eq!(log.set.take_unused(), [TableId(1)]);
    assert_eq!((log.set.table(info.id), log.set.memory_bytes()), (None, 0));
}
