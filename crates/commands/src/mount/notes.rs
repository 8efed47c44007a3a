//! Mount notes: files outside a volume which record that a server has used it.
//!
//! A note contains only the mount point. It names neither a directory nor a device, so all servers on a volume share
//! one note, and a wiped directory or a new disk is no error.

use std::fs::{self, DirBuilder, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::resolve;

/// The place for the notes of the service. The systemd unit creates it, because the user's home is the data volume.
const SERVICE_PLACE: &str = "/var/lib/millrace-mounts";
/// Maximum number of notes in a place. A further note replaces one whose mount point no longer exists, or else the one
/// that has been unused for longest.
const NOTES_MAX: usize = 64;
/// These mounts get no note. The system empties them anyway, and test suites start their servers there.
const TEMPORARY_MOUNTS: [&str; 3] = ["/dev/shm", "/tmp", "/var/tmp"];

/// A stored note.
pub(super) struct Note {
    pub(super) file: PathBuf,
    pub(super) point: PathBuf,
}

/// Returns the notes that this user can read.
pub(super) fn all() -> impl Iterator<Item = Note> {
    places().flat_map(|place| notes_in(&place))
}

/// Notes the volume at `point` in the first place outside it that is writable, if there is one.
pub(super) fn add(point: &Path) {
    if TEMPORARY_MOUNTS.iter().any(|temporary| point == Path::new(temporary)) {
        return;
    }
    let is_outside = |place: &PathBuf| resolve(place).is_some_and(|place| !place.starts_with(point));
    for place in places().filter(is_outside).filter(|place| !would_lock_out_owner(place)) {
        if store(&place, point).is_ok() {
            return;
        }
    }
}

/// Returns the directories for notes, the preferred one first. That of the user may not exist yet.
fn places() -> impl Iterator<Item = PathBuf> {
    let service = Some(PathBuf::from(SERVICE_PLACE)).filter(|place| place.is_dir());
    let named = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|state| state.is_absolute());
    let state = named.or_else(|| Some(std::env::home_dir().filter(|home| home.is_dir())?.join(".local/state")));
    service.into_iter().chain(state.map(|state| state.join("millrace/mounts")))
}

/// Returns whether root would create files in another user's directory, as it would under `sudo`.
fn would_lock_out_owner(place: &Path) -> bool {
    let existing = place.ancestors().find_map(|ancestor| ancestor.metadata().ok());
    rustix::process::geteuid().is_root() && existing.is_some_and(|metadata| metadata.uid() != 0)
}

fn notes_in(place: &Path) -> Vec<Note> {
    let read = |file: PathBuf| {
        // A crash can leave a note without its end. The next start writes it again.
        let point = fs::read_to_string(&file).ok()?.strip_suffix('\n')?.into();
        Some(Note { file, point })
    };
    let files = fs::read_dir(place).into_iter().flatten().flatten().map(|entry| entry.path());
    files.filter(|file| file.extension().is_some_and(|extension| extension == "note")).filter_map(read).collect()
}

fn store(place: &Path, point: &Path) -> io::Result<()> {
    let mut notes = notes_in(place);
    if let Some(note) = notes.iter().find(|note| note.point == point) {
        return File::open(&note.file)?.set_modified(SystemTime::now());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(place)?;
    // Notes are found by their contents, so the hash does not have to be stable across versions.
    let mut hasher = DefaultHasher::new();
    point.hash(&mut hasher);
    let mut file = File::create(place.join(format!("{:016x}.note", hasher.finish())))?;
    file.write_all(format!("{}\n", point.display()).as_bytes())?;
    file.sync_all()?;
    File::open(place)?.sync_all()?;

    let surplus_count = (notes.len() + 1).saturating_sub(NOTES_MAX);
    if surplus_count > 0 {
        let used_at = |note: &Note| note.file.metadata().and_then(|metadata| metadata.modified()).ok();
        notes.sort_by_cached_key(|note| (note.point.exists(), used_at(note)));
        for note in &notes[..surplus_count] {
            // Another server may have removed it already.
            let _ = fs::remove_file(&note.file);
        }
    }
    Ok(())
}
