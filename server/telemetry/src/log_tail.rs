//! Reading the end of a log file.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;

/// Returns the whole lines within the last `bytes_max` bytes of a file. Invalid UTF-8 is replaced.
///
/// # Errors
///
/// If the file cannot be read.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(bytes_max);
    if start > 0 {
        file.seek(SeekFrom::Start(start))?;
    }
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(if start == 0 { &*text } else { text.split_once('\n').map_or("", |(_, lines)| lines) }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_first_line_is_dropped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "first\nsecond\nthird\n").unwrap();
        for (bytes_max, expected) in [(100, "first\nsecond\nthird\n"), (10, "third\n"), (3, "")] {
            assert_eq!(read(file.path(), bytes_max).unwrap(), expected);
        }
    }
}
