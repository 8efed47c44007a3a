//! Early detection of oversized batches during decompression.
//!
//! A scanner counts the records of a JSON `AppendInput` and stops decompression once there are too many. The decoder
//! rejects the batch at the same point, so it does not need the rest. All other validation is left to the decoder.

use model::limits::BATCH_RECORDS_MAX;

use crate::compression::{Compression, Decompressor};

/// Decompresses an `AppendInput`. If it has too many records, may return only a prefix, which [`super::append_input`]
/// rejects.
///
/// # Errors
///
/// The same as [`Decompressor::decompress`].
pub fn decompress_input(compression: Compression, bytes: &[u8], bytes_max: usize) -> Result<Vec<u8>, &'static str> {
    let mut counter = RecordCounter::default();
    Decompressor::default().decompress_until(compression, bytes, bytes_max, |piece| counter.has_too_many(piece))
}

/// The state of the scanner.
#[derive(Debug, Default)]
struct RecordCounter {
    /// Number of open objects and arrays.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// The last string in the top-level object, truncated to the length needed to recognize `records`.
    key: Vec<u8>,
    /// True if the open top-level value is the `records` array.
    in_records: bool,
    /// Number of commas seen in the `records` array.
    records_count: usize,
}

impl RecordCounter {
    /// Scans the next piece. Returns true once the number of complete records exceeds the batch limit.
    fn has_too_many(&mut self, piece: &[u8]) -> bool {
        for &byte in piece {
            if self.in_string {
                self.scan_string_byte(byte);
                continue;
            }
            match byte {
                b'"' => {
                    self.in_string = true;
                    if self.depth == 1 {
                        self.key.clear();
                    }
                }
                b'{' | b'[' => {
                    self.depth += 1;
                    if self.depth == 2 {
                        self.in_records = byte == b'[' && self.key == RECORDS;
                        self.records_count = 0;
                    }
                }
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                b',' if self.depth == 2 && self.in_records => {
                    self.records_count += 1;
                    if self.records_count > BATCH_RECORDS_MAX {
                        return true;
                    }
                }
                _ => {}
            }
        }
        false
    }

    fn scan_string_byte(&mut self, byte: u8) {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => {
                self.in_string = false;
                return;
            }
            b'\\' => self.is_escaped = true,
            _ => {}
        }
        if self.depth == 1 && self.key.len() <= RECORDS.len() {
            self.key.push(byte);
        }
    }
}

const RECORDS: &[u8] = b"records";

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::json::append_input;
    use crate::{Code, Format};

    fn gzip(text: &str) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(text.as_bytes()).expect("in memory");
        encoder.finish().expect("in memory")
    }

    fn decompressed_bytes(text: &str) -> usize {
        decompress_input(Compression::Gzip, &gzip(text), 8 << 20).expect("gzip").len()
    }

    #[test]
    fn a_million_empty_records_are_not_decompressed() {
        let text = format!(r#"{{"records":[{}{{}}]}}"#, "{},".repeat(2_600_000));
        let body = gzip(&text);
        let plain = decompress_input(Compression::Gzip, &body, 8 << 20).expect("gzip");
        assert!(body.len() < 10_000 && plain.len() < 300_000, "{} of {}", plain.len(), text.len());
        let error = append_input(&plain, Format::Raw).expect_err("too many");
        assert!(error.code() == Some(Code::Invalid) && error.body_json().contains("1000 records"), "{error}");
    }

    #[test]
    fn documents_within_the_record_limit_are_fully_decompressed() {
        let spaces = " ".repeat(1_000_000);
        let records = |count: usize| vec![r#"{"body":"],[,{\\\",","headers":[["a","b"],["c","d"]]}"#; count].join(",");
        for text in [
            format!(r#"{{"records":[{}]{spaces}}}"#, records(1000)),
            format!(r#"{{"other":[{}0],"records":[{}]{spaces}}}"#, "0,".repeat(5000), records(1000)),
            format!(r#"{{"records":[{{"headers":[{}["a","b"]]}}]{spaces}}}"#, r#"["a","b"],"#.repeat(5000)),
            format!(r#"[{}0{spaces}]"#, "0,".repeat(5000)),
        ] {
            assert_eq!(decompressed_bytes(&text), text.len(), "{}", &text[..40]);
        }
        let text = format!(r#"{{"other":"records","records"{spaces}:[{}]{spaces}}}"#, records(1002));
        assert!(decompressed_bytes(&text) < text.len() - spaces.len() / 2);
    }
}
