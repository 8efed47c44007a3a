//! The format of a journal object.
//!
//! Each object references everything else that the journal needs, so recovery only has to find the last object.
//!
//! ```text
//! "MRJ1"   number u64
//! count u32 of runs:    epoch u64   first slot u64   count u64
//! count u32 of files:   name   bytes u64   0 head since u64 (all ones: never written)  |  1 epoch u64 number u64
//! count u32 of writes:  name   offset u64   bytes
//! CRC-32C u32 of all preceding bytes
//! ```
//!
//! Integers are little-endian. Names, heads and bytes are prefixed with their length as a u32.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, BufMut, Bytes};

/// The position of an object. Each owner has an epoch and fills the slots of that epoch in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    pub(super) epoch: u64,
    /// Position within the epoch. Slot 0 identifies the owner.
    pub(super) number: u64,
}

/// Identifies the objects of a file that was uploaded whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Blob {
    pub(super) epoch: u64,
    pub(super) number: u64,
}

/// The representation of a file in the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kept {
    /// A sequence of writes. The first write is in the object numbered `since`.
    Written {
        bytes: u64,
        head: Bytes,
        since: Option<u64>,
    },
    Whole {
        bytes: u64,
        blob: Blob,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Write {
    pub(super) name: String,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// A decoded journal object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// Number of preceding objects, over all epochs.
    pub(super) number: u64,
    /// The slots of the most recent preceding objects, in order, as runs of (first slot, count). Invariant: these
    /// objects contain all earlier writes to `files`.
    runs: VecDeque<(Slot, u64)>,
    pub(super) files: BTreeMap<String, Kept>,
    pub(super) writes: Vec<Write>,
}

impl Slot {
    /// Returns the slot of the first object of an epoch.
    pub(super) const fn first(epoch: u64) -> Self {
        Self { epoch, number: 1 }
    }

    pub(super) const fn behind(self, count: u64) -> Self {
        Self { number: self.number + count, ..self }
    }
}

impl Contents {
    /// Returns the slots of the preceding objects that are still needed.
    pub(super) fn earlier(&self) -> impl Iterator<Item = Slot> + '_ {
        self.runs.iter().flat_map(|(first, count)| (0..*count).map(|at| first.behind(at)))
    }

    /// Drops the references to objects that precede the first write of every current file, and returns their slots.
    pub(super) fn trim(&mut self) -> Vec<Slot> {
        let since = |kept: &Kept| if let Kept::Written { since, .. } = kept { *since } else { None };
        let needed = self.number - self.files.values().filter_map(since).min().unwrap_or(self.number);
        let mut unneeded = Vec::new();
        for _ in needed..self.runs.iter().map(|(_, count)| count).sum() {
            let (first, count) = self.runs.pop_front().expect("the loop is bounded by the total length of the runs");
            unneeded.push(first);
            if count > 1 {
                self.runs.push_front((first.behind(1), count - 1));
            }
        }
        unneeded
    }

    /// Records that this object is durable in `slot`, and resets `self` to be the next object.
    pub(super) fn stored_at(&mut self, slot: Slot) {
        match self.runs.back_mut() {
            Some((first, count)) if first.behind(*count) == slot => *count += 1,
            Some(_) | None => self.runs.push_back((slot, 1)),
        }
        self.number += 1;
        self.writes.clear();
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut to = Vec::with_capacity(4096 + self.writes.iter().map(|write| 64 + write.bytes.len()).sum::<usize>());
        to.put_slice(MAGIC);
        to.put_u64_le(self.number);
        put_count(&mut to, self.runs.len());
        for (first, count) in &self.runs {
            [first.epoch, first.number, *count].into_iter().for_each(|field| to.put_u64_le(field));
        }
        put_count(&mut to, self.files.len());
        for (name, kept) in &self.files {
            put_bytes(&mut to, name.as_bytes());
            match kept {
                Kept::Written { bytes, head, since } => {
                    to.put_u64_le(*bytes);
                    to.put_u8(0);
                    put_bytes(&mut to, head);
                    to.put_u64_le(since.unwrap_or(NEVER));
                }
                Kept::Whole { bytes, blob } => {
                    to.put_u64_le(*bytes);
                    to.put_u8(1);
                    to.put_u64_le(blob.epoch);
                    to.put_u64_le(blob.number);
                }
            }
        }
        put_count(&mut to, self.writes.len());
        for Write { name, offset, bytes } in &self.writes {
            put_bytes(&mut to, name.as_bytes());
            to.put_u64_le(*offset);
            put_bytes(&mut to, bytes);
        }
        sealed(to)
    }

    /// Decodes an object. Returns `None` if it is corrupt or has a newer format.
    pub(super) fn decode(object: &Bytes) -> Option<Self> {
        let mut from = Fields(unsealed(object)?);
        if from.take(MAGIC.len())? != MAGIC[..] {
            return None;
        }
        let number = from.u64()?;
        let runs = from.list(|from| Some((Slot { epoch: from.u64()?, number: from.u64()? }, from.u64()?)))?;
        let files = from.list(|from| {
            let (name, bytes) = (from.name()?, from.u64()?);
            let kept = match from.0.try_get_u8().ok()? {
                0 => Kept::Written { bytes, head: from.bytes()?, since: Some(from.u64()?).filter(|at| *at <= number) },
                1 => Kept::Whole { bytes, blob: Blob { epoch: from.u64()?, number: from.u64()? } },
                _ => return None,
            };
            Some((name, kept))
        })?;
        let writes = from.list(|from| Some(Write { name: from.name()?, offset: from.u64()?, bytes: from.bytes()? }))?;
        from.0.is_empty().then_some(Self { number, runs, files, writes })
    }
}

/// Appends a CRC-32C to `bytes`.
pub(super) fn sealed(mut bytes: Vec<u8>) -> Bytes {
    bytes.put_u32_le(crc32c::crc32c(&bytes));
    bytes.into()
}

/// Verifies and strips the trailing CRC-32C. Returns `None` on a mismatch.
pub(super) fn unsealed(object: &Bytes) -> Option<Bytes> {
    let (bytes, crc) = object.split_last_chunk()?;
    (crc32c::crc32c(bytes) == u32::from_le_bytes(*crc)).then(|| object.slice(..bytes.len()))
}

fn put_count(to: &mut Vec<u8>, count: usize) {
    to.put_u32_le(u32::try_from(count).expect("a journal object is at most a few MiB"));
}

fn put_bytes(to: &mut Vec<u8>, bytes: &[u8]) {
    put_count(to, bytes.len());
    to.put_slice(bytes);
}

/// A reader over the remaining bytes of an object.
struct Fields(Bytes);

impl Fields {
    fn take(&mut self, count: usize) -> Option<Bytes> {
        (count <= self.0.len()).then(|| self.0.split_to(count))
    }

    fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }

    fn bytes(&mut self) -> Option<Bytes> {
        let count = self.0.try_get_u32_le().ok()?;
        self.take(count as usize)
    }

    /// Reads a file name and rejects path traversal. Write access to the bucket must not allow writes outside the
    /// directory.
    fn name(&mut self) -> Option<String> {
        let name = String::from_utf8(self.bytes()?.to_vec()).ok()?;
        (name.starts_with(char::is_alphanumeric) && !name.contains('/')).then_some(name)
    }

    fn list<T, L: FromIterator<T>>(&mut self, one: impl Fn(&mut Self) -> Option<T>) -> Option<L> {
        (0..self.0.try_get_u32_le().ok()?).map(|_| one(self)).collect()
    }
}

const MAGIC: &[u8; 4] = b"MRJ1";
const NEVER: u64 = u64::MAX;
