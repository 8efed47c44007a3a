//! A directory or bucket that holds backups, each in a folder whose name starts with its time.
//!
//! Backups share no object, and every object is created with a conditional PUT. No backup can therefore change another.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use api::json::rfc3339;
use bytes::Bytes;
use commands::output::warn;
use peers::identity::random;
use tiering::bucket::Bucket;
use tiering::{Sink as _, TierError, create};
use tokio_rustls::rustls::crypto::ring::default_provider;

use super::manifest::Manifest;

/// The destination of `millrace backup`, and the source of `millrace restore`.
#[derive(Debug, Clone)]
pub(crate) struct BackupLocation {
    bucket: Bucket,
    /// The location as the user wrote it.
    text: String,
    directory: Option<PathBuf>,
}

/// A complete backup.
#[derive(Debug)]
pub(crate) struct FoundBackup {
    pub(crate) name: String,
    /// The backup's folder in its location, which is empty if the location is that folder.
    pub(crate) folder: String,
    pub(crate) manifest: Manifest,
}

impl BackupLocation {
    /// Opens a bucket URL, or a directory that exists.
    pub(crate) fn open(text: &str) -> anyhow::Result<Self> {
        if let Some(dir) = Bucket::directory(&to_url(text)) {
            ensure!(dir.is_dir(), "directory {} does not exist", dir.display());
        }
        Self::open_or_create(text)
    }

    /// Like [`Self::open`], but creates a directory whose parent exists.
    pub(super) fn open_or_create(text: &str) -> anyhow::Result<Self> {
        ensure!(!text.is_empty(), "the location of the backups is empty: name a directory or a bucket");
        let _ = default_provider().install_default();
        let url = to_url(text);
        let directory = Bucket::directory(&url).map(PathBuf::from);
        ensure!(!directory.as_ref().is_some_and(|dir| dir.is_file()), "{text} is a file, not a directory");
        Ok(Self { bucket: Bucket::open(&url)?, text: text.to_owned(), directory })
    }

    /// Returns false if the user gave a plain path, which only backups accept.
    pub(crate) fn is_url(&self) -> bool {
        to_url(&self.text) == self.text
    }

    /// Returns true if a server has used this location as its tier.
    pub(crate) async fn is_tier(&self) -> anyhow::Result<bool> {
        Ok(!self.bucket.list_groups().await.with_context(|| format!("cannot list {}", self.text))?.is_empty())
    }

    /// Lists the backups, complete or not, oldest first.
    pub(super) async fn names(&self) -> anyhow::Result<Vec<String>> {
        let mut names = self.bucket.list_subfolders("").await.with_context(|| format!("cannot list {}", self.text))?;
        names.retain(|name| is_backup_name(name));
        names.sort_unstable();
        Ok(names)
    }

    /// Reads the manifest in `folder`. Returns `None` if there is none.
    pub(super) async fn manifest(&self, folder: &str) -> anyhow::Result<Option<Manifest>> {
        let manifest = match self.read(folder, MANIFEST).await {
            Ok(bytes) => Manifest::decode(&bytes).map(Some),
            Err(TierError::Lost(_)) => Ok(None),
            Err(error @ TierError::Unavailable(_)) => Err(error.into()),
        };
        manifest.with_context(|| format!("cannot use {}", self.describe(&object_name(folder, MANIFEST))))
    }

    /// Returns the backup `wanted`, or else the latest complete one. The location may also be the folder of one backup.
    /// Returns `None` if there is no trace of any backup.
    pub(crate) async fn find(&self, wanted: Option<&str>) -> anyhow::Result<Option<FoundBackup>> {
        let found = |name: &str, folder: &str, manifest| {
            Ok(Some(FoundBackup { name: name.to_owned(), folder: folder.to_owned(), manifest }))
        };
        let own_name = self.text.trim_end_matches('/').rsplit(['/', ':']).next().unwrap_or_default();
        if wanted.is_none_or(|wanted| wanted == own_name) {
            match self.manifest("").await? {
                Some(manifest) => return found(own_name, "", manifest),
                None => ensure!(!is_backup_name(own_name), "backup {own_name} {INCOMPLETE}"),
            }
        }
        let (names, hint) = (self.names().await?, format!("`millrace backup --list --to {}` lists them", self.text));
        if let Some(name) = wanted {
            ensure!(names.iter().any(|it| it == name), "`{name}` is not among the backups; {hint}");
            return found(
                name,
                name,
                self.manifest(name).await?.with_context(|| format!("backup {name} {INCOMPLETE}"))?,
            );
        }
        for name in names.iter().rev() {
            match self.manifest(name).await? {
                Some(manifest) => return found(name, name, manifest),
                None => warn(&format!("skipping backup {name}, which is incomplete")),
            }
        }
        if names.is_empty() { Ok(None) } else { bail!("none of the backups is complete; {hint}") }
    }

    pub(crate) async fn read(&self, folder: &str, object: &str) -> Result<Bytes, TierError> {
        self.bucket.get_object(&object_name(folder, object)).await
    }

    /// Prepares the folder of a new backup. In a directory, only its owner may read it.
    pub(super) fn create_folder(&self, folder: &str) -> anyhow::Result<()> {
        let Some(dir) = &self.directory else { return Ok(()) };
        let created = DirBuilder::new().mode(0o700).create(dir.join(folder));
        created.and_then(|()| File::open(dir)?.sync_all()).with_context(|| format!("cannot write to {}", self.text))
    }

    /// Creates an object durably.
    pub(super) async fn write(&self, folder: &str, object: &str, bytes: Bytes) -> Result<(), TierError> {
        create(&self.bucket, &object_name(folder, object), bytes).await
    }

    /// Makes a backup complete. All of its other objects must be durable.
    pub(super) async fn commit(&self, folder: &str, manifest: &Manifest) -> anyhow::Result<()> {
        let written = self.write(folder, MANIFEST, serde_json::to_vec_pretty(manifest)?.into()).await;
        written.with_context(|| format!("cannot write the manifest of {}", self.describe(folder)))
    }

    /// Removes the folder that this process has created, with the `objects` that it has tried to write.
    pub(super) async fn remove(&self, folder: &str, objects: &[String]) -> anyhow::Result<()> {
        if let Some(dir) = &self.directory {
            return Ok(std::fs::remove_dir_all(dir.join(folder))?);
        }
        for object in objects {
            self.bucket.delete(&object_name(folder, object)).await?;
        }
        Ok(())
    }

    /// Returns the full name of a folder or an object, for messages.
    pub(super) fn describe(&self, name: &str) -> String {
        format!("{}/{name}", self.text.trim_end_matches('/'))
    }
}

/// Returns a unique name that sorts by time, such as `20270115T020000.000Z-5f0c6c1e`.
pub(super) fn new_backup_name(now_ms: u64) -> anyhow::Result<String> {
    let suffix = u32::from_le_bytes(random().context("cannot choose a name for the backup")?);
    Ok(format!("{}-{suffix:08x}", rfc3339(now_ms).replace(['-', ':'], "")))
}

fn is_backup_name(name: &str) -> bool {
    let pattern = b"00000000T000000.000Z-00000000";
    let matches = |(byte, wanted): (u8, &u8)| if *wanted == b'0' { byte.is_ascii_hexdigit() } else { byte == *wanted };
    name.len() == pattern.len() && name.bytes().zip(pattern).all(matches)
}

fn object_name(folder: &str, object: &str) -> String {
    if folder.is_empty() { object.to_owned() } else { format!("{folder}/{object}") }
}

/// Treats text that does not start with a URL scheme as a directory.
fn to_url(text: &str) -> String {
    let has_scheme = text.split_once(':').is_some_and(|(scheme, _)| scheme.bytes().all(|b| b.is_ascii_alphanumeric()));
    if has_scheme { text.to_owned() } else { format!("file:{text}") }
}

const MANIFEST: &str = "manifest.json";
const INCOMPLETE: &str = "is incomplete: it has no manifest, so it was interrupted or is still running";
