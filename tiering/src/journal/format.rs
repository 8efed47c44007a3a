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
pub(super) enum StoredFile {
    /// A sequence of writes. The first write is in the object numbered `since`.
    Incremental {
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
pub(super) struct FileWrite {
    pub(super) name: String,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// A decoded journal object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct JournalObject {
    /// Number of preceding objects, over all epochs.
    pub(super) number: u64,
    /// The slots of the most recent preceding objects, in order, as runs of (first slot, count). Invariant: these
    /// objects contain all earlier writes to `files`.
    runs: VecDeque<(Slot, u64)>,
    pub(super) files: BTreeMap<String, StoredFile>,
    pub(super) writes: Vec<FileWrite>,
}

impl Slot {
    /// Returns the slot of the first object of an epoch.
    pub(super) const fn first(epoch: u64) -> Self {
        Self { epoch, number: 1 }
    }

    pub(super) const fn advance(self, count: u64) -> Self {
        Self { number: self.number + count, ..self }
    }
}

impl StoredFile {
    /// Returns the blob of a whole file, with its size in bytes.
    pub(super) const fn blob(&self) -> Option<(Blob, u64)> {
        match self {
            Self::Whole { bytes, blob } => Some((*blob, *bytes)),
            Self::Incremental { .. } => None,
        }
    }
}

impl JournalObject {
    /// Returns true if this object has the first write to a file.
    pub(super) fn starts_file(&self) -> bool {
        self.files.values().any(|it| matches!(it, StoredFile::Incremental { since, .. } if *since == Some(self.number)))
    }

    /// Returns the slots of the preceding objects that are still needed.
    pub(super) fn referenced_slots(&self) -> impl Iterator<Item = Slot> + '_ {
        self.runs.iter().flat_map(|(first, count)| (0..*count).map(|at| first.advance(at)))
    }

    /// Returns true if recovery from this object reads the one in `slot`.
    pub(super) fn references_slot(&self, slot: Slot) -> bool {
        self.runs.iter().any(|(first, count)| (*first..first.advance(*count)).contains(&slot))
    }

    /// Returns true if `blob` has the contents of a file.
    pub(super) fn references_blob(&self, blob: Blob) -> bool {
        self.files.values().any(|stored| matches!(stored, StoredFile::Whole { blob: other, .. } if *other == blob))
    }

    /// Drops the references to objects that precede the first write of every current file, and returns their slots.
    pub(super) fn trim(&mut self) -> Vec<Slot> {
        let since =
            |stored: &StoredFile| if let StoredFile::Incremental { since, .. } = stored { *since } else { None };
        let needed = self.number - self.files.values().filter_map(since).min().unwrap_or(self.number);
        let mut unneeded = Vec::new();
        for _ in needed..self.runs.iter().map(|(_, count)| count).sum() {
            let (first, count) = self.runs.pop_front().expect("the loop is bounded by the total length of the runs");
            unneeded.push(first);
            if count > 1 {
                self.runs.push_front((first.advance(1), count - 1));
            }
        }
        unneeded
    }

    /// Records that this object is durable in `slot`, and resets `self` to be the next object.
    pub(super) fn mark_stored(&mut self, slot: Slot) {
        match self.runs.back_mut() {
            Some((first, count)) if first.advance(*count) == slot => *count += 1,
            Some(_) | None => self.runs.push_back((slot, 1)),
        }
        self.number += 1;
        self.writes.clear();
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(4096 + self.writes.iter().map(|write| 64 + write.bytes.len()).sum::<usize>());
        out.put_slice(MAGIC);
        out.put_u64_le(self.number);
        put_count(&mut out, self.runs.len());
        for (first, count) in &self.runs {
            [first.epoch, first.number, *count].into_iter().for_each(|field| out.put_u64_le(field));
        }
        put_count(&mut out, self.files.len());
        for (name, stored) in &self.files {
            put_bytes(&mut out, name.as_bytes());
            match stored {
                StoredFile::Incremental { bytes, head, since } => {
                    out.put_u64_le(*bytes);
                    out.put_u8(0);
                    put_bytes(&mut out, head);
                    out.put_u64_le(since.unwrap_or(NEVER));
                }
                StoredFile::Whole { bytes, blob } => {
                    out.put_u64_le(*bytes);
                    out.put_u8(1);
                    out.put_u64_le(blob.epoch);
                    out.put_u64_le(blob.number);
                }
            }
        }
        put_count(&mut out, self.writes.len());
        for FileWrite { name, offset, bytes } in &self.writes {
            put_bytes(&mut out, name.as_bytes());
            out.put_u64_le(*offset);
            put_bytes(&mut out, bytes);
        }
        append_checksum(out)
    }

    /// Decodes an object. Returns `None` if it is corrupt or has a newer format.
    pub(super) fn decode(object: &Bytes) -> Option<Self> {
        Self::decode_fields(strip_checksum(object)?)
    }

    /// Decodes an object despite a wrong checksum. Any field of the result may be corrupt.
    pub(super) fn decode_unverified(object: &Bytes) -> Option<Self> {
        Self::decode_fields(object.slice(..object.len().checked_sub(size_of::<u32>())?))
    }

    fn decode_fields(fields: Bytes) -> Option<Self> {
        let mut reader = FieldReader(fields);
        if reader.take(MAGIC.len())? != MAGIC[..] {
            return None;
        }
        let number = reader.u64()?;
        let runs = reader.list(|reader| Some((Slot { epoch: reader.u64()?, number: reader.u64()? }, reader.u64()?)))?;
        let files = reader.list(|reader| {
            let name = reader.name()?;
            let bytes = reader.u64()?;
            let stored = match reader.0.try_get_u8().ok()? {
                0 => StoredFile::Incremental {
                    bytes,
                    head: reader.bytes()?,
                    since: Some(reader.u64()?).filter(|at| *at <= number),
                },
                1 => StoredFile::Whole { bytes, blob: Blob { epoch: reader.u64()?, number: reader.u64()? } },
                _ => return None,
            };
            Some((name, stored))
        })?;
        let writes = reader
            .list(|reader| Some(FileWrite { name: reader.name()?, offset: reader.u64()?, bytes: reader.bytes()? }))?;
        reader.0.is_empty().then_some(Self { number, runs, files, writes })
    }
}

/// Appends a CRC-32C to `bytes`.
pub(super) fn append_checksum(mut bytes: Vec<u8>) -> Bytes {
    bytes.put_u32_le(crc32c::crc32c(&bytes));
    bytes.into()
}

/// Verifies and strips the trailing CRC-32C. Returns `None` on a mismatch.
pub(super) fn strip_checksum(object: &Bytes) -> Option<Bytes> {
    let (bytes, crc) = object.split_last_chunk()?;
    (crc32c::crc32c(bytes) == u32::from_le_bytes(*crc)).then(|| object.slice(..bytes.len()))
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("a journal object is at most a few MiB"));
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.put_slice(bytes);
}

/// A reader over the remaining bytes of an object.
struct FieldReader(Bytes);

impl FieldReader {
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

    fn list<T, L: FromIterator<T>>(&mut self, read_item: impl Fn(&mut Self) -> Option<T>) -> Option<L> {
        (0..self.0.try_get_u32_le().ok()?).map(|_| read_item(self)).collect()
    }
}

const MAGIC: &[u8; 4] = b"MRJ1";
const NEVER: u64 = u64::MAX;
