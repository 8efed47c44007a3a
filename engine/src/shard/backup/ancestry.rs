//! The evidence in the metadata group that one state descends from another (docs/contributors/design/backups.md).
//!
//! Every version has stored it, and a restore keeps it. It therefore relates backups that record no deployment, and a
//! restored deployment to the backups of the original.

use std::collections::BTreeSet;

use model::lineage::restores_between;
use model::{BasinId, BasinInfo, BasinName, GroupId};

use crate::format::peer::SnapshotCursor;
use crate::shard::backup::reader::GroupContents;
use crate::shard::backup::source::{BackupError, BackupIo, Page};

/// The basins and the Raft term of a metadata group, in a backup or on a server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ancestry {
    term: u64,
    /// The ID, the name and the creation time in Unix milliseconds of each basin.
    basins: BTreeSet<(BasinId, BasinName, u64)>,
}

impl Ancestry {
    /// Returns the ancestry of a backup's metadata group.
    #[must_use]
    pub fn of(metadata: GroupContents) -> Self {
        Self { term: metadata.row.hard_state.term, basins: metadata.basins.into_iter().map(identity).collect() }
    }

    /// Reads the ancestry of the server.
    ///
    /// # Errors
    ///
    /// Fails with the error of `io`, or with a [`BackupError`].
    pub async fn fetch<I: BackupIo>(io: &mut I) -> Result<Self, I::Error> {
        let mut term = None;
        let mut basins = BTreeSet::new();
        let mut next = Some(SnapshotCursor::Start);
        while let Some(cursor) = next {
            let page = Page::fetch(io, GroupId::METADATA, cursor).await?;
            term = term.or(page.contents.group.map(|group| group.hard_state.term));
            basins.extend(page.contents.basins.into_iter().map(|(basin, _)| identity(basin)));
            next = page.next;
        }
        Ok(Self { term: term.ok_or(BackupError::InvalidResponse)?, basins })
    }

    /// Returns true if there is no basin, and thus no evidence except for the term.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.basins.is_empty()
    }

    /// Returns true if both have a basin that was created with the same ID and name in the same millisecond.
    #[must_use]
    pub fn shares_a_basin_with(&self, other: &Self) -> bool {
        !self.basins.is_disjoint(&other.basins)
    }

    /// Returns true if this state has been through more restores and recoveries than `other`.
    #[must_use]
    pub const fn has_more_rewinds_than(&self, other: &Self) -> bool {
        restores_between(other.term, self.term) > 0
    }

    /// Returns true if this state has been through a restore or a recovery.
    #[must_use]
    pub const fn was_rewound(&self) -> bool {
        restores_between(0, self.term) > 0
    }
}

fn identity(basin: BasinInfo) -> (BasinId, BasinName, u64) {
    (basin.id, basin.name, basin.created_at_ms)
}
