//! What an object of a journal says. Each says all that is needed to find the rest, so the last one is the only thing to look for.
//!
//! ```text
//! "MRJ1"   number u64
//! count u32 of runs:    epoch u64   first slot u64   count u64
//! count u32 of files:   name   bytes u64   0 head since u64 (all ones: never written)  |  1 epoch u64 number u64
//! count u32 of writes:  name   offset u64   bytes
//! CRC-32C u32 of all that
//! ```
//! Numbers are little-endian. Names, heads and bytes have their length, a u32, before them.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, BufMut, Bytes};

/// Where an object is: each owner has an epoch, and fills its slots one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    pub(super) epoch: u64,
    /// Slot 0 says whose the epoch is.
    pub(super) number: u64,
}

/// Names the objects of a file that is stored whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Blob {
    pub(super) epoch: u64,
    pub(super) number: u64,
}

/// How a file is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kept {
    /// As its writes, the first of which is in the object with the number `since`.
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

/// One object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// How many came before it, whoever made them.
    pub(super) number: u64,
    /// Where the last of those are, in order: a first slot, and how many. Invariant: they have all earlier writes of the files.
    runs: VecDeque<(Slot, u64)>,
    pub(super) files: BTreeMap<String, Kept>,
    pub(super) writes: Vec<Write>,
}

impl Slot {
    /// Where an owner puts its first object.
    pub(super) const fn first(epoch: u64) -> Self {
        Self { epoch, number: 1 }
    }

    pub(super) const fn behind(self, count: u64) -> Self {
        Self { number: self.number + count, ..self }
    }
}

impl Contents {
    /// The objects before it that are needed.
    pub(super) fn earlier(&self) -> impl Iterator<Item = Slot> + '_ {
        self.runs.iter().flat_map(|(first, count)| (0..*count).map(|at| first.behind(at)))
    }

    /// Forgets the objects that have nothing of any file, and returns them.
    pub(super) fn trim(&mut self) -> Vec<Slot> {
        let since = |kept: &Kept| if let Kept::Written { since, .. } = kept { *since } else { None };
        let needed = self.number - self.files.values().filter_map(since).min().unwrap_or(self.number);
        let mut unneeded = Vec::new();
        for _ in needed..self.runs.iter().map(|(_, count)| count).sum() {
            let (first, count) = self.runs.pop_front().expect("they were counted");
            unneeded.push(first);
            if count > 1 {
                self.runs.push_front((first.behind(1), count - 1));
            }
        }
        unneeded
    }

    /// It is durable there, and becomes the next one.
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

    /// `None` when it is damaged, or of a later version.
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

/// Bytes with their CRC behind them.
pub(super) fn sealed(mut bytes: Vec<u8>) -> Bytes {
    bytes.put_u32_le(crc32c::crc32c(&bytes));
    bytes.into()
}

/// The same without it, if it is theirs.
pub(super) fn unsealed(object: &Bytes) -> Option<Bytes> {
    let (bytes, crc) = object.split_last_chunk()?;
    (crc32c::crc32c(bytes) == u32::from_le_bytes(*crc)).then(|| object.slice(..bytes.len()))
}

fn put_count(to: &mut Vec<u8>, count: usize) {
    to.put_u32_le(u32::try_from(count).expect("an object has some MiB"));
}

fn put_bytes(to: &mut Vec<u8>, bytes: &[u8]) {
    put_count(to, bytes.len());
    to.put_slice(bytes);
}

/// What is left of an object.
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

    /// Of a file in the directory, and of no other: whoever can write to the bucket must not write elsewhere.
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
