//! The encoding of the directory that lists the units of a chunk (docs/contributors/design/tier.md#reads).
//!
//! ```text
//! skippable frame  magic u32 | size of the rest u32 | padding | directory
//! directory        for each unit: end in the frames u32 | end in the stored pages u32; then crc u32
//! ```

/// The end of a unit, in bytes from the start of the first page.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UnitEnd {
    pub(crate) frames: usize,
    pub(crate) stored: usize,
}

/// Returns the size in bytes of a directory with this many units.
pub(crate) const fn directory_bytes(units_count: u32) -> u64 {
    units_count as u64 * ENTRY_BYTES as u64 + 4
}

/// Returns the skippable frame that holds the directory.
pub(crate) fn encode_directory(ends: &[UnitEnd], padding_bytes: usize) -> Vec<u8> {
    let field = |value: usize| u32::try_from(value).expect("a chunk is far below 4 GiB").to_le_bytes();
    let entries: Vec<u8> = ends.iter().flat_map(|end| [field(end.frames), field(end.stored)]).flatten().collect();
    let content = [&vec![0; padding_bytes][..], &entries, &crc32c::crc32c(&entries).to_le_bytes()].concat();
    [&SKIPPABLE_MAGIC.to_le_bytes()[..], &field(content.len()), &content].concat()
}

pub(crate) const ENTRY_BYTES: usize = 8;
/// See RFC 8878, section 3.1.2.
const SKIPPABLE_MAGIC: u32 = 0x184d_2a50;
