//! The catalog objects in the harness's tier.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use model::GroupId;
use tiering::TierError;
use tiering::catalogs::{CatalogKind, CatalogObject, oldest_object, split_catalogs_and_notes, superseded_catalogs};

use super::MemoryDisk;
use crate::event::{CatalogPart, Now};
use crate::shard::checkpoint::delta::apply::apply_delta;

/// The catalogs of all groups, as a bucket has them.
#[derive(Debug, Clone, Default)]
pub(crate) struct CatalogUploads {
    /// The retained objects by name, each with its group and the time of its upload in Unix milliseconds.
    pub(crate) objects: BTreeMap<String, (GroupId, u64, Bytes)>,
    /// The group, the kind and the size of every catalog so far.
    pub(crate) history: Vec<(GroupId, CatalogKind, usize)>,
    /// True if superseded objects stay.
    pub(crate) fails_deletions: bool,
    unfinished: Vec<u8>,
}

impl CatalogUploads {
    pub(crate) fn get(&self, name: &str) -> Option<Bytes> {
        self.objects.get(name).map(|(.., bytes)| bytes.clone())
    }

    fn list(&self, group: GroupId, now: Now) -> Vec<CatalogObject> {
        let files = self.objects.iter().filter(|(_, (owner, ..))| *owner == group).map(|(name, (_, at_ms, bytes))| {
            (
                name.rsplit('/').next().unwrap(),
                Duration::from_millis(now.wall_ms.saturating_sub(*at_ms)),
                bytes.len() as u64,
            )
        });
        split_catalogs_and_notes(group, files).0
    }
}

impl MemoryDisk {
    /// Stores a part of a catalog. After the last one, it deletes the superseded objects.
    pub(super) fn write_catalog(&mut self, part: &CatalogPart, now: Now) -> Result<Option<CatalogObject>, TierError> {
        let uploads = &mut self.uploads;
        let earlier = uploads.list(part.group, now);
        if part.is_first {
            // Tests move `catalogs` between disks, so these objects may belong to another history.
            CatalogPart { predecessor: None, ..part.clone() }.check_order(&earlier)?;
            uploads.unfinished.clear();
        }
        uploads.unfinished.extend_from_slice(&part.bytes);
        if !part.is_last {
            return Ok(None);
        }
        let bytes = Bytes::from(std::mem::take(&mut uploads.unfinished));
        uploads.history.push((part.group, part.kind, bytes.len()));
        let full = match part.objects()[0].base_names(part.group) {
            Some([name, _]) => apply_delta(&uploads.get(&name).unwrap(), &bytes).unwrap(),
            None => bytes.clone(),
        };
        self.catalogs.insert(part.group, full.into());
        for object in part.objects() {
            uploads.objects.insert(object.name, (part.group, now.wall_ms, bytes.clone()));
        }
        if !uploads.fails_deletions {
            for old in superseded_catalogs(uploads.list(part.group, now), part.term, self.confirmed_term) {
                uploads.objects.remove(&old.name);
            }
        }
        Ok(oldest_object(&earlier, &[]))
    }
}
