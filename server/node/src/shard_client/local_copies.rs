//! A worker's copies of the entries of a directory that all workers share, such as the basins.
//!
//! A lookup in the directory writes to its lock and to the entry's reference count, so those cache lines would move
//! between cores for every request. A lookup of a copy only reads the directory's *generation*. The directory increases
//! the generation under its lock with each change, which discards all copies. A copy is therefore never older than what
//! the directory would return. See docs/contributors/design/runtime.md#many-cores.

use std::sync::{Arc, Mutex, PoisonError};

/// A direct-mapped cache of a fixed size. Only one worker uses it, so its lock is never contended.
#[derive(Debug)]
pub(super) struct LocalCopies<T>(Mutex<Slots<T>>);

#[derive(Debug)]
struct Slots<T> {
    copies: Vec<Option<Arc<T>>>,
    generation: u64,
    /// The lookups that have found their slot taken by another entry.
    collisions_count: usize,
}

/// An entry of a shared directory.
pub(super) trait Entry: Sized {
    /// Returns a copy that shares no reference count that requests change, or `None` if the entry is too large.
    fn local_copy(&self) -> Option<Self>;
}

impl<T: Entry> LocalCopies<T> {
    pub(super) fn new(slots_count: usize) -> Self {
        Self(Mutex::new(Slots { copies: vec![None; slots_count], generation: 0, collisions_count: 0 }))
    }

    /// Returns the entry with the key that has `hash` and that `is_match` recognizes. `load` reads it from the
    /// directory, whose `generation` the caller has read just before.
    pub(super) fn get(
        &self,
        generation: u64,
        hash: u64,
        is_match: impl FnOnce(&T) -> bool,
        load: impl FnOnce() -> Option<Arc<T>>,
    ) -> Option<Arc<T>> {
        let mut guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let slots = &mut *guard;
        if slots.generation != generation || slots.collisions_count >= COLLISIONS_MAX {
            slots.copies.fill(None);
            slots.generation = generation;
            slots.collisions_count = 0;
        }
        let index = usize::try_from(hash % slots.copies.len() as u64).expect("less than the number of slots");
        let slot = &mut slots.copies[index];
        if let Some(copy) = slot {
            if is_match(copy) {
                return Some(Arc::clone(copy));
            }
            slots.collisions_count += 1;
            return load();
        }
        let shared = load()?;
        *slot = shared.local_copy().map(Arc::new);
        Some(slot.clone().unwrap_or(shared))
    }
}

/// The collisions after which all copies are discarded, so that the entries in use get slots. Replacing a copy at each
/// collision would cost an allocation for most requests if there are many more entries than slots.
const COLLISIONS_MAX: usize = 65_536;

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A key and a value.
    type Pair = (u64, u64);

    impl Entry for Pair {
        fn local_copy(&self) -> Option<Self> {
            Some(*self)
        }
    }

    /// A directory in which every key has the same value, or none.
    #[derive(Default)]
    struct Directory {
        generation: u64,
        value: Option<u64>,
        loads_count: Cell<usize>,
    }

    impl Directory {
        fn get(&self, copies: &LocalCopies<Pair>, key: u64) -> Option<Pair> {
            let load = || {
                self.loads_count.set(self.loads_count.get() + 1);
                self.value.map(|value| Arc::new((key, value)))
            };
            copies.get(self.generation, key, |pair| pair.0 == key, load).map(|pair| *pair)
        }
    }

    #[test]
    fn a_copy_is_used_until_the_directory_changes() {
        let copies = LocalCopies::new(4);
        let mut directory = Directory::default();
        for value in [None, Some(1), Some(2), None] {
            directory = Directory { generation: directory.generation + 1, value, ..Directory::default() };
            for _ in 0..3 {
                assert_eq!(directory.get(&copies, 7), value.map(|value| (7, value)));
            }
            assert_eq!(directory.loads_count.get(), if value.is_some() { 1 } else { 3 });
        }
    }

    #[test]
    fn an_entry_in_use_eventually_takes_the_slot_of_another() {
        let copies = LocalCopies::new(4);
        let directory = Directory { value: Some(0), ..Directory::default() };
        assert_eq!(directory.get(&copies, 1), Some((1, 0)));
        for _ in 0..2 * COLLISIONS_MAX {
            assert_eq!(directory.get(&copies, 5), Some((5, 0)));
        }
        assert_eq!(directory.loads_count.get(), 1 + COLLISIONS_MAX + 1);
    }
}
