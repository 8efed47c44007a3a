//! Tests of the window on a model of a cluster: a server with one queue, followed by a fixed delay.

use std::collections::VecDeque;

use slotmap::KeyData;

use super::*;
use crate::event::Now;
use crate::shard::group_slot::GroupSlot;

const APPEND: Load = Load::of_append(1024);
const SECOND_US: u64 = 1_000_000;

struct Model {
    window: AppendWindow,
    now_us: u64,
    /// The time that the server needs for an append.
    append_us: u64,
    delay_us: u64,
    server_idle_at_us: u64,
    /// The seal and commit times of the uncommitted entries, and their numbers of appends.
    entries: VecDeque<(u64, u64, u64)>,
    committed_index: u64,
}

#[derive(Debug, Default)]
struct Outcome {
    appends_count: u64,
    entries_count: u64,
    longest_commit_us: u64,
}

fn slot(number: u64) -> GroupSlot {
    KeyData::from_ffi(number).into()
}

fn load(count: u64) -> Load {
    Load { count, cost: count * APPEND.cost }
}

const fn at(now_us: u64) -> Now {
    Now { mono_us: now_us, wall_ms: now_us / 1000 }
}

impl Model {
    fn new(append_us: u64, delay_us: u64) -> Self {
        let (window, entries) = Default::default();
        Self { window, now_us: 0, append_us, delay_us, server_idle_at_us: 0, entries, committed_index: 0 }
    }

    /// Runs with a queue that never empties.
    fn overload(&mut self, seconds: u64) -> Outcome {
        let mut outcome = Outcome::default();
        for _ in 0..seconds * SECOND_US / 250 {
            self.commit(&mut outcome);
            self.window.note_queued(self.now_us);
            let room = self.window.room(at(self.now_us), Load::default(), u64::MAX);
            self.seal(room.count.max(room.cost.div_ceil(APPEND.cost)));
        }
        outcome
    }

    /// Offers two appends in every turn, and returns the number of turns in which the window is closed.
    fn steady_load(&mut self, seconds: u64) -> usize {
        let is_closed = |_: &u64| {
            self.commit(&mut Outcome::default());
            let room = self.window.room(at(self.now_us), Load::default(), 0);
            self.seal(2);
            room == Load::default()
        };
        (0..seconds * SECOND_US / 250).filter(is_closed).count()
    }

    fn commit(&mut self, outcome: &mut Outcome) {
        self.now_us += 250;
        while let Some((sealed_us, _, count)) = self.entries.pop_front_if(|entry| entry.1 <= self.now_us) {
            self.committed_index += 1;
            outcome.appends_count += count;
            outcome.entries_count += 1;
            outcome.longest_commit_us = outcome.longest_commit_us.max(self.now_us - sealed_us);
        }
        let state = |entry: &SentEntry| {
            if entry.index <= self.committed_index { EntryState::Committed } else { EntryState::Uncommitted }
        };
        self.window.update(at(self.now_us), state);
    }

    fn seal(&mut self, count: u64) {
        if count > 0 {
            self.server_idle_at_us = self.server_idle_at_us.max(self.now_us) + count * self.append_us;
            self.entries.push_back((self.now_us, self.server_idle_at_us + self.delay_us, count));
            let index = self.committed_index + self.entries.len() as u64;
            self.window.on_sealed(self.now_us, &[SentEntry { slot: slot(1), term: 1, index, load: load(count) }]);
        }
    }
}

#[test]
#[ignore = "slow"]
fn ten_minutes_of_overload_neither_lengthen_the_queue_nor_shrink_the_batches() {
    let mut model = Model::new(50, 1000);
    model.overload(590);
    let outcome = model.overload(10);
    assert!(outcome.longest_commit_us < 20_000, "{outcome:?}");
    assert!(outcome.appends_count > 180_000, "{outcome:?}");
    assert!(outcome.appends_count > 50 * outcome.entries_count, "{outcome:?}");
}

#[test]
fn a_long_round_trip_is_filled() {
    let mut model = Model::new(50, 50_000);
    model.overload(5);
    let outcome = model.overload(10);
    assert!(outcome.appends_count > 160_000 && outcome.longest_commit_us < 150_000, "{outcome:?}");
}

#[test]
#[ignore = "slow"]
fn nothing_waits_without_congestion_however_long_the_round_trip() {
    for delay_us in [500, 5_000, 50_000] {
        let mut model = Model::new(10, delay_us);
        model.steady_load(1);
        assert_eq!(model.steady_load(10), 0, "{delay_us}");
    }
}

#[test]
fn a_disk_that_becomes_slow_keeps_most_of_its_throughput_and_its_recovery_shortens_the_queue() {
    let mut model = Model::new(50, 1000);
    model.overload(5);
    model.delay_us = 40_000;
    model.overload(1);
    let outcome = model.overload(5);
    assert!(outcome.appends_count > 60_000, "{outcome:?}");
    model.delay_us = 1000;
    model.overload(6);
    let outcome = model.overload(5);
    assert!(outcome.longest_commit_us < 20_000, "{outcome:?}");
}

#[test]
fn the_queue_and_the_rate_recover_from_a_stall() {
    let mut model = Model::new(50, 1000);
    model.overload(5);
    model.server_idle_at_us += 2 * SECOND_US;
    model.overload(5);
    let outcome = model.overload(5);
    assert!(outcome.longest_commit_us < 30_000 && outcome.appends_count > 90_000, "{outcome:?}");
}

#[test]
fn a_group_without_a_quorum_closes_the_window_only_once() {
    let mut window = AppendWindow::default();
    let entry = |group, count| [SentEntry { slot: slot(group), term: 1, index: 1, load: load(count) }];
    let state = |entry: &SentEntry| if entry.slot == slot(1) { EntryState::Uncommitted } else { EntryState::Committed };
    let is_open = |window: &AppendWindow, now_us| window.room(at(now_us), Load::default(), 0) != Load::default();
    window.on_sealed(1000, &entry(1, 1000));
    assert!(!is_open(&window, 1000));
    let overdue_us = window.overdue_at_us().unwrap();
    window.update(at(overdue_us), state);
    assert!(overdue_us < 25_000 && is_open(&window, overdue_us));
    window.on_sealed(overdue_us, &entry(2, 1));
    window.on_sealed(overdue_us + 1000, &entry(1, 1000));
    window.update(at(overdue_us + 1000), state);
    assert!(is_open(&window, overdue_us + 1000));
}
