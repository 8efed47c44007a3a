//! The refusal of a data directory that is too old or too new for this version. It modifies nothing.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use model::{FeatureLevel, ShardId};

use crate::driver::config::{NodeConfig, Superblock};
use crate::driver::datadir::lock::DirectoryLock;
use crate::driver::datadir::superblock::{Contents, SuperblockError, parse, predates_base_level};
use crate::driver::io::mmap::DiskImage;
use crate::driver::io::segment_files::{LogDir, SUPERBLOCK};
use crate::driver::start_error::StartError;
use crate::format::FORMAT;
use crate::format::segment::SegmentHeader;
use crate::shard::{Shard, ShardConfig};

/// Rejects a directory that is too old or too new. Returns true if version 0.4.0 created it, and 0.5.0 upgraded it.
///
/// This precedes locking, which writes to the lock file, and leaves all other errors to the checks that follow.
pub(super) fn check_version(dir: &Path) -> Result<bool, StartError> {
    let Ok(bytes) = fs::read(dir.join(SUPERBLOCK)) else { return Ok(false) };
    let error = match parse(&bytes) {
        Ok(contents) if has_older_segment(dir, &contents.superblock) => SuperblockError::OlderVersion,
        Ok(contents) if predates_base_level(&bytes) => return require_upgraded(dir, &contents).map(|()| true),
        Err(
            error @ (SuperblockError::OlderVersion | SuperblockError::NewerFormat(..) | SuperblockError::LaterLevel(_)),
        ) => error,
        Ok(_) | Err(SuperblockError::Corrupt) => return Ok(false),
    };
    Err(error.into_start_error(dir))
}

/// Checks that the log shows the base feature level, which only version 0.5.0 can have raised.
fn require_upgraded(dir: &Path, Contents { superblock, layout, .. }: &Contents) -> Result<(), StartError> {
    let _lock = DirectoryLock::acquire_read_only(dir)?;
    let routes = layout.routes(superblock.placement);
    // Such a directory has no drives, and its first shard has the metadata group.
    let shard = ShardId(0);
    let image = DiskImage::open(&LogDir::new(dir, shard))?;
    let config = NodeConfig::new(dir.to_owned()).shard_config(shard, routes, superblock, u64::MAX);
    // Segments may exist only in the tier.
    let problem = match Shard::recover(ShardConfig { has_tier: true, ..config }, &image) {
        Ok((shard, _)) if shard.feature_level() >= FeatureLevel::BASE.0 => return Ok(()),
        Ok(_) => "version 0.5.0 has not finished upgrading it".to_owned(),
        Err(error) => format!("either version 0.5.0 has not finished upgrading it, or its log is corrupt ({error})"),
    };
    let reason = format!(
        "version 0.4.0 created it, and {problem}. Nothing was modified. Run version 0.5.0 on it first: in a cluster \
         until all nodes run it and are healthy, and on a single server until `millrace append` has stored a record. \
         See CHANGELOG.md"
    );
    Err(StartError::UnsupportedVersion { dir: dir.to_owned(), reason })
}

/// Returns whether a segment has an older format, which recovery would mistake for corruption. Version 0.4.0 rewrites
/// the superblock of a directory in format 1, but keeps its segments.
fn has_older_segment(dir: &Path, superblock: &Superblock) -> bool {
    let is_older = |path: PathBuf| {
        let mut header = [0; 64];
        File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
            && SegmentHeader::decode(&header).is_some_and(|header| header.format < FORMAT)
    };
    let logs = (0..superblock.placement.shards_count).map(|shard| LogDir::new(dir, ShardId(shard)));
    let files = logs.filter_map(|log| fs::read_dir(log.path()).ok()).flatten().flatten().map(|file| file.path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "seg")).any(is_older)
}
