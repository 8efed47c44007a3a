//! The parts of a debug bundle, and the archive that holds them. Every byte passes through the redactor on its way in.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use commands::output::{CommandError, EXIT_USAGE};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::redact::Redactor;

/// The collected parts, which still contain secrets.
#[derive(Default)]
pub(super) struct Bundle {
    pub(super) redactor: Redactor,
    parts: Vec<(String, anyhow::Result<Contents>)>,
}

/// The contents of one file.
pub(super) enum Contents {
    Text(String),
    Json(Value),
}

/// An entry of the manifest.
#[derive(Serialize)]
pub(super) struct Part {
    pub(super) name: String,
    /// The reason why the part is missing.
    pub(super) error: Option<String>,
}

impl Bundle {
    /// Adds a file, or the reason why it could not be collected.
    pub(super) fn add(&mut self, name: &str, contents: anyhow::Result<Contents>) {
        self.parts.push((name.to_owned(), contents));
    }

    /// Lists the parts.
    pub(super) fn parts(&self) -> Vec<Part> {
        let describe = |error: &anyhow::Error| self.redactor.text(&format!("{error:#}"));
        let parts = self.parts.iter();
        parts
            .map(|(name, contents)| Part { name: name.clone(), error: contents.as_ref().err().map(describe) })
            .collect()
    }

    /// Writes a gzipped tar archive with all files in the directory `root`.
    fn write(self, root: &str, output: &std::fs::File) -> io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::default()));
        for (name, contents) in self.parts {
            let text = match contents {
                Ok(Contents::Text(text)) => self.redactor.text(&text),
                Ok(Contents::Json(mut value)) => {
                    self.redactor.json(&mut value);
                    format!("{value:#}\n")
                }
                Err(_) => continue,
            };
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(telemetry::clock::now_ms() / 1000);
            archive.append_data(&mut header, format!("{root}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish().map(drop)
    }
}

/// The file of a bundle. It gets its name only once it is complete, and only its owner can read it.
pub(super) struct Destination {
    path: PathBuf,
    temporary: NamedTempFile,
}

impl Destination {
    /// Checks that `path` can be created, before any time is spent on collecting.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let rejected = |reason: &dyn std::fmt::Display| {
            let message = format!("cannot create {}: {reason}", path.display());
            CommandError::new(message).hint("choose another file with --output").status(EXIT_USAGE)
        };
        if path.symlink_metadata().is_ok() {
            return Err(rejected(&"it already exists").into());
        }
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let temporary = NamedTempFile::with_prefix_in(".millrace-debug-", dir).map_err(|it| rejected(&it.kind()))?;
        Ok(Self { path: path.to_owned(), temporary })
    }

    /// Writes the bundle with its files in the directory `root`, and returns its size in bytes.
    pub(super) fn write(self, root: &str, bundle: Bundle) -> anyhow::Result<u64> {
        let Self { path, temporary } = self;
        let written = bundle.write(root, temporary.as_file()).and_then(|()| Ok(temporary.persist_noclobber(&path)?));
        let metadata = written.and_then(|file| file.metadata());
        Ok(metadata.with_context(|| format!("cannot write {}", path.display()))?.len())
    }
}
