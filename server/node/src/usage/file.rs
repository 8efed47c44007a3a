//! Usage files. There is one per day, `meters/DAY.tsv`, where `DAY` counts days since the Unix epoch. Each line holds
//! the count of one meter for all or part of one minute:
//!
//! ```text
//! minute since the epoch  TAB  basin, or - for the account  TAB  meter  TAB  value  TAB  .
//! ```
//!
//! Lines with the same minute, basin and meter are summed, except for stored bytes, where the maximum applies. A line
//! without its last field was torn by a crash and is ignored.
//!
//! A day can also have *sealed* files, `DAY.ID.tsv`, which never change. They come from nodes that have left.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::meter::{Meter, MeterScope, UsageKey};

/// Minutes per day, and so per file.
const DAY_MINUTES: u32 = 24 * 60;
/// Retention, in days.
const DAYS_MAX: u32 = 91;
/// Maximum line length that is parsed. Basin names are far shorter.
const LINE_BYTES_MAX: u64 = 256;
/// The extension of a sealed file that is being received.
const PARTIAL_EXTENSION: &str = "part";

/// The directory of usage files.
#[derive(Debug, Clone)]
pub(crate) struct UsageFiles(PathBuf);

impl UsageFiles {
    /// Refers to `meters` in the data directory. The directory is created on the first write.
    #[must_use]
    pub(crate) fn new(data: &Path) -> Self {
        Self(data.join("meters"))
    }

    fn path(&self, day: u32) -> PathBuf {
        self.0.join(format!("{day}.tsv"))
    }

    /// Appends lines to the file of `day` and syncs the file.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The file is then unchanged.
    pub(crate) fn append(&self, day: u32, lines: &str) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let path = self.path(day);
        let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
        let mut last = *b"\n";
        let before = file.seek(SeekFrom::End(0))?;
        if before > 0 {
            file.seek(SeekFrom::End(-1))?;
            file.read_exact(&mut last)?;
        }
        let separator = if last == *b"\n" { "" } else { "\n" };
        let written = write!(file, "{separator}{lines}").and_then(|()| file.sync_data());
        if written.is_err() {
            // Roll back, because the caller writes the lines again and they must not count twice.
            file.set_len(before)?;
        }
        written
    }

    /// Calls `visit` for every entry in `minutes`, restricted to `scope` if one is given.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub(crate) fn read(
        &self,
        minutes: Range<u32>,
        scope: Option<&MeterScope>,
        mut visit: impl FnMut(UsageKey, u64),
    ) -> io::Result<()> {
        let scope = scope.map(MeterScope::to_string);
        let days = minutes.start / DAY_MINUTES..=minutes.end.saturating_sub(1) / DAY_MINUTES;
        for (_, path) in self.list()?.into_iter().filter(|(day, path)| days.contains(day) && is_complete(path)) {
            let file = match File::open(path) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let mut reader = BufReader::with_capacity(256 << 10, file);
            let mut line = Vec::new();
            loop {
                line.clear();
                if reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
                    break;
                }
                if matches_filter(&line, &minutes, scope.as_deref())
                    && let Some((key, value)) = parse_line(&line)
                {
                    visit(key, value);
                }
            }
        }
        Ok(())
    }

    /// Deletes the files past retention, and then the oldest files while the total exceeds `bytes_max`.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or a file cannot be deleted.
    pub(crate) fn prune(&self, today: u32, bytes_max: u64) -> io::Result<()> {
        let with_size = |(day, path): (u32, PathBuf)| Ok((day, fs::metadata(&path)?.len(), path));
        let files = self.list()?.into_iter().map(with_size).collect::<io::Result<Vec<_>>>()?;
        let mut bytes: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
        for (day, file_bytes, path) in files {
            let is_old = day.saturating_add(DAYS_MAX) < today;
            if !is_old && (bytes <= bytes_max || day >= today) {
                break;
            }
            if !is_old {
                tracing::warn!(day, bytes_max, "usage files exceed their size limit; deleting the oldest day");
            }
            fs::remove_file(path)?;
            bytes -= file_bytes;
        }
        Ok(())
    }

    /// Seals the files to which this node appends, with an ID that no node has used. Returns the names of all sealed
    /// files, without their extension.
    pub(super) fn seal(&self, id: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for (day, path) in self.list()?.into_iter().filter(|(_, path)| is_complete(path)) {
            if path == self.path(day) {
                let name = format!("{day}.{id}");
                fs::rename(&path, self.sealed_path(&name)?)?;
                // After a crash, the file must not be sent again under another name.
                File::open(&self.0)?.sync_all()?;
                names.push(name);
            } else {
                names.extend(path.file_stem().and_then(|stem| stem.to_str()).map(str::to_owned));
            }
        }
        Ok(names)
    }

    /// Returns the path of a sealed file. Fails for any other name, because names come from other nodes.
    pub(super) fn sealed_path(&self, name: &str) -> io::Result<PathBuf> {
        let is_id = |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        let is_valid = name.split_once('.').is_some_and(|(day, id)| day.parse::<u32>().is_ok() && is_id(id));
        is_valid.then(|| self.0.join(format!("{name}.tsv"))).ok_or_else(|| io::Error::other("invalid usage file name"))
    }

    /// Creates a sealed file that does not count until [`Self::complete_partial`].
    pub(super) fn create_partial(&self, name: &str) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let path = self.sealed_path(name)?.with_extension(PARTIAL_EXTENSION);
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
    }

    /// Makes a partial file count, durably.
    pub(super) fn complete_partial(&self, name: &str, file: &File) -> io::Result<()> {
        let path = self.sealed_path(name)?;
        file.sync_all()?;
        fs::rename(path.with_extension(PARTIAL_EXTENSION), path)?;
        File::open(&self.0)?.sync_all()
    }

    /// Returns the day and the path of every usage file, complete or not, oldest first.
    fn list(&self) -> io::Result<Vec<(u32, PathBuf)>> {
        let entries = match fs::read_dir(&self.0) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut files = Vec::new();
        for entry in entries {
            let path = entry?.path();
            let is_usage_file = is_complete(&path) || path.extension().is_some_and(|it| it == PARTIAL_EXTENSION);
            let day = path.file_name().and_then(|name| name.to_str()?.split('.').next()?.parse().ok());
            files.extend(day.filter(|_| is_usage_file).map(|day| (day, path)));
        }
        files.sort();
        Ok(files)
    }
}

fn is_complete(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "tsv")
}

/// Returns the day that contains `minute`.
#[must_use]
pub(crate) const fn day_of(minute: u32) -> u32 {
    minute / DAY_MINUTES
}

/// Appends one line to `out`.
pub(crate) fn write_line(out: &mut String, (minute, scope, meter): &UsageKey, value: u64) {
    use std::fmt::Write as _;
    let _ = writeln!(out, "{minute}\t{scope}\t{}\t{value}\t.", meter.name());
}

/// Cheap filter before the full parse. With many basins it rejects nearly every line.
fn matches_filter(line: &[u8], minutes: &Range<u32>, scope: Option<&str>) -> bool {
    let mut fields = line.splitn(3, |byte| *byte == b'\t');
    let minute = fields.next().and_then(|minute| std::str::from_utf8(minute).ok()?.parse().ok());
    minute.is_some_and(|minute| minutes.contains(&minute))
        && scope.is_none_or(|scope| fields.next() == Some(scope.as_bytes()))
}

/// Parses a line. Returns `None` if the line is torn or comes from a newer version.
pub(super) fn parse_line(line: &[u8]) -> Option<(UsageKey, u64)> {
    let mut fields = std::str::from_utf8(line).ok()?.strip_suffix('\n')?.split('\t');
    let minute = fields.next()?;
    let scope = fields.next()?;
    let meter = fields.next()?;
    let value = fields.next()?;
    let end = fields.next()?;
    let rest = fields.next();
    if end != "." || rest.is_some() {
        return None;
    }
    Some(((minute.parse().ok()?, MeterScope::parse(scope)?, Meter::from_name(meter)?), value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(minute: u32) -> UsageKey {
        (minute, MeterScope::Account, Meter::READ_UNARY)
    }

    fn all(files: &UsageFiles, minutes: Range<u32>) -> Vec<(u32, u64)> {
        let mut seen = Vec::new();
        files.read(minutes, Some(&MeterScope::Account), |key, value| seen.push((key.0, value))).expect("readable");
        seen
    }

    #[test]
    fn torn_line_is_ignored_and_does_not_affect_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = UsageFiles::new(dir.path());
        let mut lines = String::new();
        write_line(&mut lines, &key(10), 5);
        write_line(&mut lines, &key(11), 6);
        files.append(0, &lines).expect("written");
        for cut in 1..=lines.len() / 2 {
            fs::write(files.path(0), &lines[..lines.len() - cut]).expect("written");
            files
                .append(0, &{
                    let mut more = String::new();
                    write_line(&mut more, &key(12), 7);
                    more
                })
                .expect("written");
            // A line that lacks only its line feed is complete, and the next append adds the line feed.
            let expected: &[(u32, u64)] = if cut == 1 { &[(10, 5), (11, 6), (12, 7)] } else { &[(10, 5), (12, 7)] };
            let expected = if cut == lines.len() / 2 { &[(10, 5), (12, 7)] } else { expected };
            assert_eq!(all(&files, 0..100), expected, "{cut}");
        }
    }

    #[test]
    fn a_range_spans_files_and_garbage_is_skipped() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = UsageFiles::new(dir.path());
        for minute in [0, DAY_MINUTES - 1, DAY_MINUTES, 3 * DAY_MINUTES] {
            let mut line = String::new();
            write_line(&mut line, &key(minute), 1);
            files.append(day_of(minute), &line).expect("written");
        }
        files.append(1, "\u{0}garbage\n1440\tBAD NAME\tread-ops.unary\t1\t.\n").expect("written");
        files.append(1, &"x".repeat(10_000)).expect("written");
        assert_eq!(all(&files, 1..3 * DAY_MINUTES), [(DAY_MINUTES - 1, 1), (DAY_MINUTES, 1)]);
        assert_eq!(all(&files, 0..3 * DAY_MINUTES + 1).len(), 4);
    }

    #[test]
    fn a_handed_over_file_counts_once_and_only_when_it_is_complete() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let [leaving, staying] = dirs.each_ref().map(|dir| UsageFiles::new(dir.path()));
        for (files, value) in [(&leaving, 5), (&staying, 6)] {
            let mut line = String::new();
            write_line(&mut line, &key(10), value);
            files.append(0, &line).expect("written");
        }
        assert_eq!(leaving.seal("a-1").expect("sealed"), ["0.a-1"]);
        assert_eq!(leaving.seal("a-2").expect("sealed"), ["0.a-1"], "a retry keeps the name");
        let contents = fs::read(leaving.sealed_path("0.a-1").expect("valid")).expect("readable");
        for expected_before in [1, 2] {
            let mut file = staying.create_partial("0.a-1").expect("created");
            file.write_all(&contents).expect("written");
            assert_eq!(all(&staying, 0..100).len(), expected_before);
            staying.complete_partial("0.a-1", &file).expect("renamed");
            assert_eq!(all(&staying, 0..100), [(10, 5), (10, 6)]);
        }
        assert!(["0", "0.", "0.a/../b", "../0.a"].iter().all(|name| staying.sealed_path(name).is_err()));
    }

    #[test]
    fn old_days_are_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = UsageFiles::new(dir.path());
        for day in [100, 109, 110, 200] {
            files.append(day, "").expect("written");
        }
        let remaining = || -> Vec<u32> { (0..300).filter(|day| files.path(*day).exists()).collect() };
        files.prune(201, 0).expect("removed");
        assert_eq!(remaining(), [110, 200]);
        for day in 201..204 {
            files.append(day, "ten bytes\n").expect("written");
        }
        files.prune(203, 25).expect("removed");
        assert_eq!(remaining(), [202, 203]);
        files.prune(203, 5).expect("removed");
        assert_eq!(remaining(), [203], "the current day is never deleted");
    }
}
