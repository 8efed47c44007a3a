//! Aligned buffers for direct I/O, and a pool of them.
//!
//! A filled buffer is wrapped in a `Bytes`. When the last reference is dropped, on any thread, the memory returns to
//! its pool.
#![allow(unsafe_code)]

use std::alloc::{Layout, alloc, alloc_zeroed, dealloc, handle_alloc_error};
use std::fmt;
use std::ptr::NonNull;
use std::sync::Arc;

use crossbeam_queue::ArrayQueue;

use crate::log::{BLOCK_BYTES, round_up};

/// A buffer whose address and length are multiples of 4 KiB.
pub struct AlignedBuf {
    /// Invariant: allocated with [`layout`]`(capacity)`, fully initialised, and exclusively owned.
    ptr: NonNull<u8>,
    capacity: usize,
    pool: Option<Arc<BufferPool>>,
}

// SAFETY: the buffer owns its memory exclusively and has no thread-bound state. A shared reference only reads.
unsafe impl Send for AlignedBuf {}
// SAFETY: as above; there is no interior mutability.
unsafe impl Sync for AlignedBuf {}

fn layout(capacity: usize) -> Layout {
    Layout::from_size_align(capacity, BLOCK_BYTES).expect("capacities are far below isize::MAX")
}

impl AlignedBuf {
    /// Allocates at least `bytes` zeroed bytes, rounded up to whole blocks.
    ///
    /// # Panics
    ///
    /// If `bytes` is 0.
    #[must_use]
    pub fn zeroed(bytes: usize) -> Self {
        assert!(bytes > 0, "an empty buffer cannot be allocated");
        let capacity = round_up(bytes);
        // SAFETY: the layout has a size above 0.
        let raw = unsafe { alloc_zeroed(layout(capacity)) };
        let Some(ptr) = NonNull::new(raw) else { handle_alloc_error(layout(capacity)) };
        Self { ptr, capacity, pool: None }
    }

    /// Allocates a copy of `bytes`, padded with zeros to whole blocks.
    ///
    /// # Panics
    ///
    /// If `bytes` is empty.
    #[must_use]
    pub fn copy_of(bytes: &[u8]) -> Self {
        assert!(!bytes.is_empty(), "an empty buffer cannot be allocated");
        let capacity = round_up(bytes.len());
        // SAFETY: the layout has a size above 0.
        let raw = unsafe { alloc(layout(capacity)) };
        let Some(ptr) = NonNull::new(raw) else { handle_alloc_error(layout(capacity)) };
        // SAFETY: the new allocation is `capacity` bytes long and not shared. The two writes together initialise all of
        // it.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), ptr.as_ptr(), bytes.len());
            ptr.add(bytes.len()).write_bytes(0, capacity - bytes.len());
        }
        Self { ptr, capacity, pool: None }
    }

    /// Returns the size of the buffer in bytes.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the whole buffer.
    #[must_use]
    pub const fn as_slice(&self) -> &[u8] {
        // SAFETY: by the invariant of `ptr`, `capacity` initialised bytes are valid for the lifetime of `self`.
        unsafe { std::slice::from_raw_parts(self.ptr.as_ptr(), self.capacity) }
    }

    /// Returns the whole buffer mutably.
    #[must_use]
    pub const fn as_mut_slice(&mut self) -> &mut [u8] {
        // SAFETY: as in `as_slice`, and `&mut self` makes it exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.ptr.as_ptr(), self.capacity) }
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({})", self.capacity)
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.take() {
            let memory = Self { ptr: self.ptr, capacity: self.capacity, pool: None };
            // A full pool returns the buffer as an error. Dropping that buffer frees it, because it has no pool.
            drop(pool.free.push(memory));
            return;
        }
        // SAFETY: by the invariant of `ptr`, the memory was allocated with this layout and is not shared.
        unsafe { dealloc(self.ptr.as_ptr(), layout(self.capacity)) }
    }
}

/// A bounded pool of buffers. A buffer that is returned to a full pool is freed.
#[derive(Debug)]
pub struct BufferPool {
    free: ArrayQueue<AlignedBuf>,
    buffer_bytes: usize,
}

impl BufferPool {
    /// Returns a pool that keeps up to `buffers_max` buffers of `buffer_bytes` each.
    #[must_use]
    pub fn new(buffer_bytes: usize, buffers_max: usize) -> Arc<Self> {
        Arc::new(Self { free: ArrayQueue::new(buffers_max), buffer_bytes })
    }

    /// Returns a buffer, which may still contain the data of its previous use.
    #[must_use]
    pub fn take(self: &Arc<Self>) -> AlignedBuf {
        let mut buf = self.free.pop().unwrap_or_else(|| AlignedBuf::zeroed(self.buffer_bytes));
        buf.pool = Some(Arc::clone(self));
        buf
    }
}

/// Returns the memory in bytes that a read of `len` bytes from the log occupies. A large read gets whole huge pages.
pub(crate) const fn read_buffer_bytes(len: usize) -> usize {
    if len > HUGE_PAGE_BYTES / 2 { len.next_multiple_of(HUGE_PAGE_BYTES) } else { len }
}

/// The size of a transparent huge page on x86-64, and on arm64 with pages of 4 KiB.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn buffers_are_aligned_and_do_not_move() {
        for len in [1, 4096, 1 << 20] {
            let copied = AlignedBuf::copy_of(&vec![7; len]);
            let (copy, rest) = copied.as_slice().split_at(len);
            assert!(copy.iter().all(|byte| *byte == 7) && rest.iter().all(|byte| *byte == 0));
            for memory in [AlignedBuf::zeroed(len), copied] {
                let address = memory.as_slice().as_ptr();
                assert_eq!(address.align_offset(BLOCK_BYTES), 0);
                let bytes = Bytes::from_owner(memory);
                assert_eq!((bytes.as_ptr(), bytes.len()), (address, round_up(len)));
            }
        }
    }

    #[test]
    fn a_buffer_returns_to_its_pool_from_any_thread() {
        let pool = BufferPool::new(5000, 1);
        let first = pool.take();
        assert_eq!(first.capacity(), 8192);
        assert_eq!(first.as_slice().as_ptr() as usize % BLOCK_BYTES, 0);
        let address = first.as_slice().as_ptr() as usize;
        let shared = Bytes::from_owner(first);
        let part = shared.slice(10..20);
        drop(shared);
        std::thread::spawn(move || drop(part)).join().expect("no panic");
        let again = pool.take();
        assert_eq!(again.as_slice().as_ptr() as usize, address);
        let extra = pool.take();
        let more = pool.take();
        drop((again, extra, more));
        assert_eq!(pool.free.len(), 1, "the pool does not exceed its capacity");
    }
}
