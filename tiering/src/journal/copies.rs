//! Second copies of the objects of a journal that has only one bucket.
//!
//! After a commit, the owner stores its object again, in a *bundle* with the other objects of about one second. No
//! append waits for that. A bundle replaces a corrupt or missing object. It also proves that its slots were committed,
//! so a new owner does not mistake a missing or empty object for the end of the journal.
//!
//! ```text
//! bundle  for each object: length u32, object | CRC-32C u32 of all preceding bytes
//! ```
//!
//! Bundles are among the parts of whole files, where version 0.8.0 deletes them as orphans.

use bytes::{Buf as _, BufMut as _, Bytes};

use super::JournalLocation;
use super::format::{JournalObject, Slot, append_checksum, strip_checksum};
use crate::conditional_put::Sink as _;
use crate::lookup::TierError;

/// Identifies the object with the copies of consecutive slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bundle {
    pub(super) first: Slot,
    pub(super) count: u64,
}

/// The committed objects that wait for their copy, as the first slot and the objects of each bundle.
#[derive(Debug, Default)]
pub(super) struct Backlog(Vec<(Slot, Vec<Bytes>)>);

impl Bundle {
    pub(super) fn slots(self) -> impl Iterator<Item = Slot> {
        (0..self.count).map(move |at| self.first.advance(at))
    }

    pub(super) const fn last(self) -> Slot {
        self.first.advance(self.count - 1)
    }

    pub(super) fn contains(self, slot: Slot) -> bool {
        (self.first..=self.last()).contains(&slot)
    }

    /// Returns true if the owner whose next object is `contents`, in the slot `next`, may delete this bundle.
    ///
    /// A bundle of a later epoch belongs to a successor. One that ends its epoch outlives its last slot, because the
    /// next owner has committed that object again.
    pub(super) fn is_unneeded(self, contents: &JournalObject, next: Slot) -> bool {
        self.first < next && !self.slots().any(|slot| contents.references_slot(slot))
    }

    pub(super) fn encode(objects: &[Bytes]) -> Bytes {
        let mut out = Vec::with_capacity(objects.iter().map(|object| 8 + object.len()).sum());
        for object in objects {
            out.put_u32_le(u32::try_from(object.len()).expect("a journal object is at most a few MiB"));
            out.put_slice(object);
        }
        append_checksum(out)
    }

    /// Returns the objects of a bundle, or `None` if it is corrupt.
    fn decode(bundle: &Bytes) -> Option<Vec<Bytes>> {
        let mut rest = strip_checksum(bundle)?;
        let mut objects = Vec::new();
        while !rest.is_empty() {
            let bytes = rest.try_get_u32_le().ok()? as usize;
            objects.push((bytes <= rest.len()).then(|| rest.split_to(bytes))?);
        }
        Some(objects)
    }

    pub(super) fn parse(file: &str) -> Option<Self> {
        let (epoch, range) = file.split_once("-copy-")?;
        let (first, count) = range.split_once('-')?;
        // The narrow types keep later additions from overflowing.
        let number = i64::from_str_radix(first, 16).ok()?.try_into().ok()?;
        let first = Slot { epoch: u32::from_str_radix(epoch, 16).ok()?.into(), number };
        Some(Self { first, count: u32::from_str_radix(count, 16).ok().filter(|count| *count > 0)?.into() })
    }
}

impl Backlog {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a committed object, unless the backlog has reached [`BACKLOG_BYTES_MAX`].
    ///
    /// `starts_bundle` must be true if the journal may release the earlier objects before this one. Their bundle would
    /// otherwise keep deleted records.
    pub(super) fn push(&mut self, slot: Slot, object: Bytes, starts_bundle: bool) {
        if self.0.iter().flat_map(|(_, objects)| objects).map(Bytes::len).sum::<usize>() >= BACKLOG_BYTES_MAX {
            return;
        }
        match self.0.last_mut() {
            Some((first, objects)) if !starts_bundle && first.advance(objects.len() as u64) == slot => {
                objects.push(object);
            }
            Some(_) | None => self.0.push((slot, vec![object])),
        }
    }

    /// Removes and returns all bundles with their objects.
    pub(super) fn take(&mut self) -> impl Iterator<Item = (Bundle, Vec<Bytes>)> + use<> {
        let bundles = std::mem::take(&mut self.0).into_iter();
        bundles.map(|(first, objects)| (Bundle { first, count: objects.len() as u64 }, objects))
    }
}

impl JournalLocation {
    /// Returns true if a committed object may be in only one bucket.
    pub(super) fn needs_copies(&self) -> bool {
        self.slots.buckets().len() == 1
    }

    pub(super) fn bundle_name(&self, Bundle { first, count }: Bundle) -> String {
        format!("{}/{:08x}-copy-{:016x}-{count:08x}", self.blobs_folder(), first.epoch, first.number)
    }

    pub(super) async fn list_bundles(&self) -> Result<Vec<Bundle>, TierError> {
        if !self.needs_copies() {
            return Ok(Vec::new());
        }
        let files = self.home.list_sizes(&self.blobs_folder()).await?;
        Ok(files.iter().filter_map(|(file, _)| Bundle::parse(file)).collect())
    }

    /// Returns the objects of a bundle, or `None` if it is corrupt or missing.
    pub(super) async fn read_bundle(&self, bundle: Bundle) -> Result<Option<Vec<Bytes>>, TierError> {
        let stored = TierError::unless_lost(self.home.get_object(&self.bundle_name(bundle)).await)?;
        Ok(stored.as_ref().and_then(Bundle::decode).filter(|objects| objects.len() as u64 == bundle.count))
    }

    /// Returns the copy of the object in `slot`, if `bundle` has an intact one.
    pub(super) async fn read_copy(&self, slot: Slot, bundle: Bundle) -> Result<Option<Bytes>, TierError> {
        let objects = self.read_bundle(bundle).await?.unwrap_or_default();
        Ok(bundle.slots().zip(objects).find(|(copied, _)| *copied == slot).map(|(_, object)| object))
    }
}

/// Returns the bundle with the copy of `slot`. The scrubber replaces a corrupt bundle with one that may be shorter.
pub(super) fn bundle_of(bundles: &[Bundle], slot: Slot) -> Option<Bundle> {
    bundles.iter().copied().filter(|bundle| bundle.contains(slot)).min()
}

/// The size of the objects that wait for their copy. Further objects get none, which bounds the memory and the
/// bandwidth that copies take from appends. Together with the upload in flight, they fit in the memory that the
/// downloads of [`super::FETCH_BYTES_MAX`] have left.
const BACKLOG_BYTES_MAX: usize = 8 << 20;
