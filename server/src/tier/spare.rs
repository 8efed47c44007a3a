//! The memory of a chunk that has been sent is that of the next one. Fresh memory has to be cleared page by page; and what is freed, the allocator gives
//! back to the kernel a second later, on whatever thread comes by: a front stood still for 10 ms.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tiering::Packing;

/// That of one shard.
pub(super) struct Spare {
    packing: Packing,
    kept: Mutex<Vec<Vec<u8>>>,
}

/// An object on its way. Its memory comes back when nobody has it any more.
pub(super) struct Lent {
    object: Vec<u8>,
    home: Arc<Spare>,
}

impl Spare {
    pub(super) fn new(packing: Packing) -> Arc<Self> {
        Arc::new(Self { packing, kept: Mutex::default() })
    }

    /// What is kept at most.
    pub(super) const fn bytes_max(packing: Packing) -> u64 {
        (KEPT_MAX * packing.longest_bytes()) as u64
    }

    /// Memory to make a chunk in, if there is any.
    pub(super) fn take(&self) -> Vec<u8> {
        self.kept().pop().unwrap_or_default()
    }

    /// One that fills less than half of its memory is copied: many small ones may be on their way at a time.
    pub(super) fn lend(self: Arc<Self>, mut object: Vec<u8>) -> Lent {
        if object.len() < object.capacity() / 2 {
            let copy = object.clone();
            self.keep(std::mem::replace(&mut object, copy));
        }
        Lent { object, home: self }
    }

    fn keep(&self, memory: Vec<u8>) {
        let mut kept = self.kept();
        if kept.len() < KEPT_MAX
            && (self.packing.chunk_bytes..=self.packing.longest_bytes()).contains(&memory.capacity())
        {
            kept.push(memory);
        }
    }

    fn kept(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lent {
    pub(super) const fn memory_bytes(&self) -> usize {
        self.object.capacity()
    }
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.object
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        self.home.keep(std::mem::take(&mut self.object));
    }
}

/// More are freed.
const KEPT_MAX: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_memory_of_whole_chunks_is_kept_and_no_more_than_is_counted() {
        let spare = Spare::new(Packing { chunk_bytes: 400, ..Packing::default() });
        let lend = |len, capacity| {
            let mut object = Vec::with_capacity(capacity);
            object.resize(len, 7);
            Arc::clone(&spare).lend(object)
        };
        let kept = || Vec::from_iter((0..9).map(|_| spare.take().capacity()).filter(|bytes| *bytes > 0));
        drop([lend(399, 399), lend(501, 501)]);
        let (whole, small) = (lend(400, 500), lend(10, 450));
        assert_eq!((small.as_ref(), small.memory_bytes()), (&[7; 10][..], 10));
        assert_eq!(kept(), [450]);
        drop((whole, small));
        assert_eq!(kept(), [500]);
        drop([(); 9].map(|()| lend(500, 500)));
        assert_eq!(kept().iter().sum::<usize>() as u64, Spare::bytes_max(spare.packing));
    }
}
