//! Page-wise compression of a chunk's frames.
//!
//! Each page is compressed independently, and consists of one or more [units](crate::units).
//!
//! ```text
//! pages     1 MiB of frames each (the last may be shorter), as zstd, or raw if compression saves too little
//! directory stored size of each page u32 | total size of the frames u32 | crc u32 (over the preceding fields)
//! ```
//!
//! Frame offsets always refer to the uncompressed data, counted from the first frame.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use table::TableDecodeError;

use crate::unit_encoding::{UnitEnd, encode_directory};

/// Uncompressed size of a full page in bytes.
pub const PAGE_BYTES: u64 = 1 << 20;

/// The page directory of a chunk: the position of each page in the object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageDirectory {
    /// End offset of each stored page, relative to the start of the first page.
    ends: Arc<[u64]>,
    frames_bytes: u32,
}

/// The compression of a chunk's pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// Store all pages uncompressed.
    None,
    /// Compress with zstd each page that shrinks enough.
    Zstd,
}

/// Splits frames into pages and units, and compresses them.
#[derive(Debug)]
pub(crate) struct PagesBuilder {
    /// The object so far. It ends with the open page, which is still uncompressed.
    out: Vec<u8>,
    compression: Compression,
    frames_bytes: usize,
    /// The offsets in the open page at which a stream starts.
    stream_starts: Vec<usize>,
    /// The units of the finished pages.
    units: Vec<UnitEnd>,
    /// The stored size of each finished page in bytes.
    page_lens: Vec<usize>,
}

/// The result of a [`PagesBuilder`].
pub(crate) struct BuiltPages {
    /// The object so far.
    pub(crate) object: Vec<u8>,
    /// The encoded page directory, which belongs at the end of the object.
    pub(crate) directory: Vec<u8>,
    /// The number of entries in the unit directory, or 0 if there is none.
    pub(crate) units_count: u32,
}

/// A page as a sequence of zstd frames.
struct EncodedPage {
    bytes: Vec<u8>,
    units: Vec<UnitEnd>,
}

impl PagesBuilder {
    /// Creates a builder that appends pages to `out`, the start of the object.
    pub(crate) const fn appending_to(out: Vec<u8>, compression: Compression) -> Self {
        Self { out, compression, frames_bytes: 0, stream_starts: Vec::new(), units: Vec::new(), page_lens: Vec::new() }
    }

    /// Returns the uncompressed size in bytes of the frames added so far.
    pub(crate) const fn frames_bytes(&self) -> usize {
        self.frames_bytes
    }

    /// Reserves capacity for an object with a total size of `bytes`.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.out.reserve_exact(bytes.saturating_sub(self.out.len()));
    }

    /// Records that the next frames belong to another stream, so that a unit may end here.
    pub(crate) fn start_stream(&mut self) {
        self.stream_starts.push(self.open_page().len());
    }

    pub(crate) fn put(&mut self, mut frames: &[u8]) {
        while !frames.is_empty() {
            if self.open_page().len() == PAGE_LEN {
                self.finish_page(self.compress());
            }
            let (head, rest) = frames.split_at(frames.len().min(PAGE_LEN - self.open_page().len()));
            self.out.extend_from_slice(head);
            self.frames_bytes += head.len();
            frames = rest;
        }
    }

    /// Finishes the last page. There must be frames.
    pub(crate) fn finish(mut self) -> BuiltPages {
        let mut last = self.compress();
        let last_count = last.as_ref().map_or_else(|| self.split(<[u8]>::len).len(), |page| page.units.len());
        let has_small_units = self.units.len() + last_count > self.page_lens.len() + 1;
        if has_small_units {
            // Only a page in zstd's format can hold the unit directory.
            let page = last.get_or_insert_with(|| self.encode(uncompressed_zstd_frame));
            let units = [&self.units[..], &page.units].concat();
            // A page with exactly the size of its frames would pass for a raw one.
            let looks_raw = page.bytes.len() + encode_directory(&units, 0).len() == self.open_page().len();
            page.bytes.extend(encode_directory(&units, looks_raw.into()));
        }
        self.finish_page(last);
        let field = |value: usize| u32::try_from(value).expect("a chunk is far below 4 GiB");
        let fields = self.page_lens.iter().copied().chain([self.frames_bytes]);
        let mut directory: Vec<u8> = fields.flat_map(|value| field(value).to_le_bytes()).collect();
        directory.extend_from_slice(&crc32c::crc32c(&directory).to_le_bytes());
        let units_count = if has_small_units { field(self.units.len()) } else { 0 };
        BuiltPages { object: self.out, directory, units_count }
    }

    const fn open_page_start(&self) -> usize {
        self.out.len() - (self.frames_bytes - self.page_lens.len() * PAGE_LEN)
    }

    fn open_page(&self) -> &[u8] {
        &self.out[self.open_page_start()..]
    }

    /// Replaces the open page with `encoded`, or else keeps it raw.
    fn finish_page(&mut self, encoded: Option<EncodedPage>) {
        let start = self.open_page_start();
        if let Some(EncodedPage { bytes, units }) = encoded {
            self.out.truncate(start);
            self.out.extend_from_slice(&bytes);
            self.units.extend(units);
        } else {
            let units = self.split(<[u8]>::len);
            self.units.extend(units);
        }
        self.page_lens.push(self.out.len() - start);
        self.stream_starts.clear();
    }

    /// Compresses the open page. Returns `None` if it should be stored raw.
    fn compress(&self) -> Option<EncodedPage> {
        let mut zstd = match self.compression {
            Compression::Zstd => zstd::bulk::Compressor::new(ZSTD_LEVEL).ok()?,
            Compression::None => return None,
        };
        let mut compress = |frames: &[u8]| zstd.compress(frames).unwrap_or_else(|_| uncompressed_zstd_frame(frames));
        let shrinks = |frames: &[u8], stored: &[u8]| stored.len() < frames.len() - frames.len() / MIN_SAVING_DIVISOR;
        let page = self.open_page();
        // Clients often encrypt or compress their records. A few samples detect this at a fraction of the cost.
        let mut samples = page.chunks(SAMPLE_INTERVAL_BYTES).map(|part| &part[..part.len().min(SAMPLE_BYTES)]);
        let may_shrink = page.len() <= SAMPLE_INTERVAL_BYTES || samples.any(|it| shrinks(it, &compress(it)));
        may_shrink.then(|| self.encode(compress)).filter(|encoded| shrinks(page, &encoded.bytes))
    }

    /// Converts each unit of the open page into a zstd frame.
    fn encode(&self, mut to_zstd_frame: impl FnMut(&[u8]) -> Vec<u8>) -> EncodedPage {
        let mut bytes = Vec::new();
        let units = self.split(|frames| {
            let stored = to_zstd_frame(frames);
            bytes.extend_from_slice(&stored);
            stored.len()
        });
        EncodedPage { bytes, units }
    }

    /// Splits the open page into units. `store` receives the frames of each, and returns their stored size in bytes.
    fn split(&self, mut store: impl FnMut(&[u8]) -> usize) -> Vec<UnitEnd> {
        let mut total = self.units.last().copied().unwrap_or_default();
        let mut units = Vec::new();
        let page = self.open_page();
        let mut stream_ends = self.stream_starts.iter().copied().chain([page.len()]).peekable();
        let mut start = 0;
        while let Some(mut end) = stream_ends.find(|end| *end > start) {
            let end_max = start + unit_len_max(total);
            while let Some(later) = stream_ends.next_if(|later| *later <= end_max) {
                end = later;
            }
            total.frames += end - start;
            total.stored += store(&page[start..end]);
            units.push(total);
            start = end;
        }
        units
    }
}

/// Returns the most bytes of frames that several streams share in the unit after `previous`.
///
/// Each unit has to learn the patterns of the data again. The loss is about the same for all data if the units have the
/// same stored size, which the chunk's compression ratio so far predicts. The first unit assumes a ratio of two.
const fn unit_len_max(previous: UnitEnd) -> usize {
    UNIT_STORED_BYTES * (previous.frames + 2) / (previous.stored + 1)
}

/// Wraps bytes in a zstd frame of raw blocks (RFC 8878, section 3.1.1). The library has no option for that.
fn uncompressed_zstd_frame(bytes: &[u8]) -> Vec<u8> {
    const SINGLE_SEGMENT_WITH_U32_SIZE: u8 = 0xa0;
    const BLOCK_BYTES_MAX: usize = 128 << 10;
    let field = |value: usize| u32::try_from(value).expect("a unit is at most 1 MiB").to_le_bytes();
    let magic = zstd::zstd_safe::MAGICNUMBER.to_le_bytes();
    let mut frame = [&magic[..], &[SINGLE_SEGMENT_WITH_U32_SIZE], &field(bytes.len())].concat();
    let mut blocks = bytes.chunks(BLOCK_BYTES_MAX).peekable();
    while let Some(block) = blocks.next() {
        let is_last = blocks.peek().is_none();
        frame.extend_from_slice(&field(block.len() << 3 | usize::from(is_last))[..3]);
        frame.extend_from_slice(block);
    }
    frame
}

/// Compresses an object that is always read whole, as one zstd frame with a checksum.
///
/// # Panics
///
/// If zstd cannot allocate memory.
#[must_use]
pub fn compress_object(bytes: &[u8]) -> Bytes {
    let compressed = zstd::bulk::Compressor::new(ZSTD_LEVEL).and_then(|mut zstd| {
        zstd.include_checksum(true)?;
        zstd.compress(bytes)
    });
    compressed.expect("compression in memory does not fail").into()
}

/// Reverses [`compress_object`]. Returns `None` if the object is corrupt.
#[must_use]
pub fn decompress_object(object: &[u8]) -> Option<Bytes> {
    zstd::stream::decode_all(object).ok().map(Bytes::from)
}

impl PageDirectory {
    /// Parses the directory from a suffix of an object. Returns `None` if the suffix is too short.
    ///
    /// # Errors
    ///
    /// Fails if the directory is corrupt.
    pub(crate) fn read(end: &[u8]) -> Result<Option<Self>, TableDecodeError> {
        let Some((body, crc)) = end.split_last_chunk() else { return Ok(None) };
        let Some((lens, frames_bytes)) = body.split_last_chunk() else { return Ok(None) };
        let frames_bytes = u32::from_le_bytes(*frames_bytes);
        let count = u64::from(frames_bytes).div_ceil(PAGE_BYTES);
        let Some(start) = usize::try_from(4 * count).ok().and_then(|bytes| lens.len().checked_sub(bytes)) else {
            return Ok(None);
        };
        if crc32c::crc32c(&body[start..]) != u32::from_le_bytes(*crc) {
            return Err(TableDecodeError::Corrupt("chunk page directory is corrupt"));
        }
        let mut end = 0;
        let ends = lens[start..].as_chunks().0.iter().map(|len| {
            end += u64::from(u32::from_le_bytes(*len));
            end
        });
        Ok(Some(Self { ends: ends.collect(), frames_bytes }))
    }

    /// Returns the encoded size of the directory in bytes.
    pub(crate) fn directory_len(&self) -> usize {
        4 * self.ends.len() + 8
    }

    /// Returns the stored size of all pages in bytes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.ends.last().copied().unwrap_or(0)
    }

    /// Returns the uncompressed size of all frames in bytes.
    #[must_use]
    pub const fn frames_bytes(&self) -> u32 {
        self.frames_bytes
    }

    /// Returns the byte range of a page relative to the first page, or `None` if there is no such page.
    pub(crate) fn page_range(&self, page: u64) -> Option<Range<u64>> {
        let page = usize::try_from(page).ok()?;
        let start = if page == 0 { 0 } else { *self.ends.get(page - 1)? };
        Some(start..*self.ends.get(page)?)
    }
}

pub(crate) const PAGE_LEN: usize = 1 << 20;
/// The stored size of a unit of small streams. Chunks of JSON or CSV are then 3 to 6 % larger than with whole pages.
const UNIT_STORED_BYTES: usize = 32 << 10;
/// A fast level, because chunk building competes with appends for CPU.
const ZSTD_LEVEL: i32 = 1;
/// A page stays uncompressed unless it shrinks by more than 1/`MIN_SAVING_DIVISOR`. A smaller saving is not worth
/// decompressing on every read.
const MIN_SAVING_DIVISOR: usize = 32;
/// Size of one compressibility sample.
const SAMPLE_BYTES: usize = 16 << 10;
/// Distance between the starts of two samples.
const SAMPLE_INTERVAL_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::chunk::HEADER_BYTES;
    use crate::unit_encoding::directory_bytes;
    use crate::units::{Unit, UnitDirectory};

    /// The pages of a chunk, and its two directories.
    struct Stored {
        object: Bytes,
        pages: UnitDirectory,
        units: UnitDirectory,
    }

    impl Stored {
        fn new<'a>(compression: Compression, streams: impl IntoIterator<Item = &'a [u8]>) -> Self {
            let mut builder = PagesBuilder::appending_to(vec![0; HEADER_BYTES], compression);
            for frames in streams {
                builder.start_stream();
                builder.put(frames);
            }
            let BuiltPages { object, directory, units_count } = builder.finish();
            let object = Bytes::from(object);
            let directory = PageDirectory::read(&directory).expect("intact").expect("complete");
            assert_eq!(HEADER_BYTES as u64 + directory.stored_bytes(), object.len() as u64);
            let pages = UnitDirectory::of_whole_pages(directory.clone());
            let units = if units_count == 0 {
                pages.clone()
            } else {
                let encoded = object.slice(object.len() - usize::try_from(directory_bytes(units_count)).unwrap()..);
                UnitDirectory::parse(directory, &encoded).expect("intact")
            };
            Self { object, pages, units }
        }

        /// Returns the frames, which must be the same by pages, as version 0.7.0 reads them, and by units.
        fn decode(&self) -> Vec<u8> {
            let decode = |unit: Unit| {
                let stored = usize::try_from(unit.stored.start).unwrap()..usize::try_from(unit.stored.end).unwrap();
                unit.decode(self.object.slice(stored)).expect("intact")
            };
            let all =
                |directory: &UnitDirectory| directory.covering(0..u64::MAX).map(decode).collect::<Vec<_>>().concat();
            let frames = all(&self.pages);
            assert!(all(&self.units) == frames);
            frames
        }
    }

    fn random_numbers() -> impl Iterator<Item = u64> {
        let next =
            |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
        std::iter::successors(Some(1), next).map(|state| state >> 32)
    }

    fn noise(len: usize) -> Vec<u8> {
        random_numbers().map(|number| number.to_le_bytes()[3]).take(len).collect()
    }

    #[test]
    fn text_shrinks_and_random_data_does_not_grow() {
        let text = b"the quick brown fox ".repeat(200_000);
        let noise = noise(PAGE_LEN + 5);
        let mixed = [&noise[..PAGE_LEN / 2], &text[..PAGE_LEN / 2]].concat();
        assert!(Stored::new(Compression::None, [&text[..]]).object[HEADER_BYTES..] == text);
        for (frames, bytes_max) in [(&text, text.len() / 50), (&noise, noise.len()), (&mixed, PAGE_LEN * 6 / 10)] {
            let stored = Stored::new(Compression::Zstd, [&frames[..]]);
            assert!(stored.object.len() <= HEADER_BYTES + bytes_max && stored.decode() == *frames);
            assert_eq!(stored.pages.unit_at(frames.len() as u64), None);
        }
    }

    #[test]
    fn small_streams_get_small_units_that_cost_little_space() {
        let record = |n: u64| {
            let kind = ["message", "reaction", "join"][usize::try_from(n % 3).unwrap()];
            format!(r#"{{"type":"{kind}","user":{},"room":{},"is_edited":false,"client":"web"}}"#, n % 9973, n % 211)
        };
        let json: String = random_numbers().take(40_000).map(record).collect();
        let noise = noise(2 * PAGE_LEN);
        for (frames, compression) in [
            (json.as_bytes(), Compression::Zstd),
            (&noise[..], Compression::Zstd),
            (json.as_bytes(), Compression::None),
        ] {
            let shared = Stored::new(compression, frames.chunks(300));
            assert!(shared.decode() == frames);
            assert!(shared.object.len() * 100 <= Stored::new(compression, [frames]).object.len() * 107);
            let mut later_units = shared.units.covering(PAGE_BYTES..u64::MAX);
            assert!(later_units.all(|unit| unit.stored.end - unit.stored.start < 48 << 10));
        }
    }

    #[test]
    fn a_small_stream_shares_no_unit_with_a_large_one() {
        let noise = noise(PAGE_LEN + 200);
        let (large, small) = noise.split_at(PAGE_LEN);
        let stored = Stored::new(Compression::Zstd, [&large[100_000..], small, large]);
        assert_eq!(stored.units.unit_at(PAGE_BYTES - 100_000).map(|unit| unit.frames_bytes()), Some(200));
    }

    #[test]
    fn corrupt_pages_and_directories_are_rejected() {
        let mut builder = PagesBuilder::appending_to(Vec::new(), Compression::Zstd);
        builder.put(&[7; 3000]);
        let BuiltPages { object, mut directory, .. } = builder.finish();
        let pages = PageDirectory::read(&directory).expect("intact").expect("complete");
        let page = UnitDirectory::of_whole_pages(pages.clone()).unit_at(0).expect("the page exists");
        assert!(page.decode(Bytes::from(vec![1; object.len()])).is_err());
        assert!(UnitDirectory::parse(pages, &object.into()).is_err());
        assert_eq!(PageDirectory::read(&directory[4..]), Ok(None), "the directory is incomplete");
        directory[1] ^= 1;
        assert!(PageDirectory::read(&directory).is_err());
    }

    proptest! {
        #[test]
        #[ignore = "very slow"]
        fn frames_round_trip(parts in proptest::collection::vec((any::<u8>(), 1..2 * PAGE_LEN), 1..5), is_raw: bool) {
            let parts: Vec<Vec<u8>> = parts.into_iter().map(|(byte, len)| vec![byte; len]).collect();
            let compression = if is_raw { Compression::None } else { Compression::Zstd };
            prop_assert!(Stored::new(compression, parts.iter().map(|part| &part[..])).decode() == parts.concat());
        }

        #[test]
        fn arbitrary_input_does_not_panic(
            mut end in proptest::collection::vec(any::<u8>(), 0..64),
            pages in 0..16_u32,
            fields in proptest::collection::vec(0..4_u32 << 20, 0..9),
            offset in 0..4_u64 << 20,
        ) {
            // Random input would not contain a plausible size or a valid CRC, so supply both.
            let start = end.len().saturating_sub(4 * pages as usize);
            end.extend_from_slice(&(pages << 20).to_le_bytes());
            end.extend_from_slice(&crc32c::crc32c(&end[start..]).to_le_bytes());
            let mut entries: Vec<u8> = fields.into_iter().flat_map(u32::to_le_bytes).collect();
            entries.extend_from_slice(&crc32c::crc32c(&entries).to_le_bytes());
            if let Ok(Some(pages)) = PageDirectory::read(&end) {
                let units = UnitDirectory::parse(pages, &entries.into()).expect("the CRC is valid");
                units.covering(offset..u64::MAX).for_each(|unit| drop(unit.decode(end.clone().into())));
            }
        }
    }
}
