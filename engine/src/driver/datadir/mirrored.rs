//! Small files that identify a node or a drive, and that have a second copy because nothing else could rebuild them
//! (docs/contributors/design/recovery.md#damaged-files).
//!
//! The second copy has the suffix `.2`, and counts only if the first is missing or fails its checksum. It is written
//! first, so it is never the older one. An earlier version would break that rule, so the copy needs a feature level.

use std::path::Path;
use std::{fs, io};

use crate::driver::datadir::text_file::{CHECKSUM, has_valid_checksum, sync_dir, with_checksum, write_atomically};
use crate::driver::io::segment_files::remove_if_exists;

/// A kind of text file with a checksum.
#[derive(Debug, Clone, Copy)]
pub struct MirroredFile {
    /// The name of the first copy.
    pub name: &'static str,
    /// Returns true if a copy passes its checksum.
    pub is_intact: fn(&str) -> bool,
}

impl MirroredFile {
    /// Returns the first intact copy in `dir`. If there is none, returns whatever the first copy has. Modifies nothing.
    ///
    /// # Errors
    ///
    /// If the first copy cannot be read, and the second is not intact.
    pub fn read(&self, dir: &Path) -> io::Result<Option<String>> {
        match self.intact(dir, self.name).or_else(|| self.intact(dir, &self.second_name())) {
            Some(text) => Ok(Some(text)),
            None => read_text(&dir.join(self.name)),
        }
    }

    /// Atomically and durably creates or replaces the file. Without `is_mirrored`, or without space, it has one copy.
    ///
    /// # Errors
    ///
    /// If the first copy cannot be written, or an outdated second one cannot be removed.
    pub fn write(&self, dir: &Path, text: &str, is_mirrored: bool) -> io::Result<()> {
        let has_second = is_mirrored && write_atomically(dir, &self.second_name(), text).is_ok();
        write_atomically(dir, self.name, text)?;
        if has_second { Ok(()) } else { self.remove_second(dir) }
    }

    /// Makes the copies equal to the intact one, if there is one. A failure is only logged, because reads still work.
    pub fn repair(&self, dir: &Path, is_mirrored: bool) {
        let second_name = self.second_name();
        let first = self.intact(dir, self.name);
        let second = self.intact(dir, &second_name);
        let (name, repaired) = match (&first, &second) {
            (None, None) => return,
            (None, Some(text)) => (self.name, write_atomically(dir, self.name, text)),
            (Some(_), _) if !is_mirrored => return drop(self.remove_second(dir)),
            (Some(_), _) if first == second => return,
            (Some(text), _) => {
                let is_corrupt = second.is_none() && dir.join(&second_name).exists();
                let written = write_atomically(dir, &second_name, text);
                if !is_corrupt && written.is_ok() {
                    return;
                }
                (&*second_name, written)
            }
        };
        let path = dir.join(name);
        match repaired {
            Ok(()) => tracing::warn!(file = %path.display(), "restored a corrupt or missing file from its other copy"),
            Err(error) => tracing::warn!(file = %path.display(), %error, "failed to write a copy of a file"),
        }
    }

    /// Durably removes both copies.
    ///
    /// # Errors
    ///
    /// If a copy cannot be removed.
    pub fn remove(&self, dir: &Path) -> io::Result<()> {
        self.remove_second(dir)?;
        remove_if_exists(&dir.join(self.name))?;
        sync_dir(dir)
    }

    /// Returns true if either copy exists, whatever it contains.
    #[must_use]
    pub fn exists(&self, dir: &Path) -> bool {
        dir.join(self.name).exists() || dir.join(self.second_name()).exists()
    }

    /// Appends the checksum that [`Self::has_checksum`] verifies.
    #[must_use]
    pub fn with_checksum(text: String) -> String {
        with_checksum(text)
    }

    /// Returns true if the last line is the checksum of the others.
    #[must_use]
    pub fn has_checksum(text: &str) -> bool {
        text.contains(CHECKSUM) && has_valid_checksum(text)
    }

    fn second_name(&self) -> String {
        format!("{}.2", self.name)
    }

    fn intact(&self, dir: &Path, name: &str) -> Option<String> {
        read_text(&dir.join(name)).ok()?.filter(|text| (self.is_intact)(text))
    }

    fn remove_second(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(self.second_name());
        if path.exists() { fs::remove_file(path).and_then(|()| sync_dir(dir)) } else { Ok(()) }
    }
}

/// Reads a file, unless it is missing. Invalid UTF-8 is replaced, and then fails the checksum.
fn read_text(path: &Path) -> io::Result<Option<String>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: MirroredFile = MirroredFile { name: "file", is_intact: MirroredFile::has_checksum };

    fn text(value: u8) -> String {
        with_checksum(format!("value = {value}\n"))
    }

    fn copies(dir: &Path) -> [Option<String>; 2] {
        ["file", "file.2"].map(|name| read_text(&dir.join(name)).unwrap())
    }

    #[test]
    fn either_copy_restores_the_other() {
        let dir = tempfile::tempdir().unwrap();
        FILE.write(dir.path(), &text(1), true).unwrap();
        for path in ["file", "file.2"].map(|name| dir.path().join(name)) {
            for damaged in [Some(text(1).replace("= 1", "= 3")), Some("value = 1\n".to_owned()), None] {
                damaged.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text)).unwrap();
                assert_eq!(FILE.read(dir.path()).unwrap(), Some(text(1)));
                FILE.repair(dir.path(), true);
                assert_eq!(copies(dir.path()), [Some(text(1)), Some(text(1))]);
            }
        }
        FILE.remove(dir.path()).unwrap();
        assert_eq!(FILE.read(dir.path()).unwrap(), None);
    }

    #[test]
    fn an_intact_first_copy_wins_and_no_outdated_second_one_stays() {
        let dir = tempfile::tempdir().unwrap();
        FILE.write(dir.path(), &text(1), true).unwrap();
        fs::write(dir.path().join("file.2"), text(2)).unwrap();
        FILE.repair(dir.path(), true);
        assert_eq!(copies(dir.path()), [Some(text(1)), Some(text(1))]);
        fs::create_dir(dir.path().join("file.2.tmp")).unwrap();
        FILE.write(dir.path(), &text(3), true).unwrap();
        assert_eq!(copies(dir.path()), [Some(text(3)), None]);
    }
}
