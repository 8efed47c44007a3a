//! The reader of all text that users supply in a file or on standard input.
//!
//! Windows programs start a file with a byte order mark, and some write UTF-16. The reader removes the mark, and
//! converts UTF-16 that has one to UTF-8. Malformed UTF-16 is an error. All other bytes pass unchanged.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// Returns a reader of the text in `input`. Its first read waits for three bytes.
///
/// At a malformed character of UTF-16, it returns the preceding text, and then fails with [`ErrorKind::InvalidData`].
pub fn decode<R: Read>(input: R) -> impl Read + use<R> {
    TextReader { input, state: State::BeforeMark, text: VecDeque::new() }
}

/// Opens a text file.
///
/// # Errors
///
/// Fails if the file cannot be opened.
pub fn open(path: &Path) -> io::Result<impl Read + use<>> {
    File::open(path).map(decode)
}

/// Reads a text file that need not be valid UTF-8.
///
/// # Errors
///
/// Fails if the file cannot be read, or is malformed UTF-16. The message names the first such line.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match open(path)?.read_to_end(&mut bytes) {
        Ok(_) => Ok(bytes),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            Err(io::Error::new(ErrorKind::InvalidData, format!("line {}: {error}", line_after(&bytes))))
        }
        Err(error) => Err(error),
    }
}

/// Reads a text file.
///
/// # Errors
///
/// Fails if the file cannot be read, or has another encoding. The message names the first such line.
pub fn read(path: &Path) -> io::Result<String> {
    String::from_utf8(read_bytes(path)?).map_err(|error| {
        let line = line_after(&error.as_bytes()[..error.utf8_error().valid_up_to()]);
        io::Error::new(ErrorKind::InvalidData, format!("line {line} is not valid UTF-8; save the file as UTF-8"))
    })
}

struct TextReader<R> {
    input: R,
    state: State,
    /// The output that has not been read yet.
    text: VecDeque<u8>,
}

enum State {
    BeforeMark,
    Unchanged,
    Utf16(Decoder),
    Ended,
    Malformed,
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.is_empty() {
            match self.state {
                State::BeforeMark => self.read_mark()?,
                State::Unchanged => return self.input.read(buffer),
                State::Utf16(_) => {
                    let mut chunk = [0; CHUNK_BYTES];
                    let bytes = self.input.read(&mut chunk)?;
                    self.push(&chunk[..bytes], bytes == 0);
                }
                State::Ended => return Ok(0),
                State::Malformed => return Err(io::Error::new(ErrorKind::InvalidData, MALFORMED)),
            }
        }
        self.text.read(buffer)
    }
}

impl<R: Read> TextReader<R> {
    fn read_mark(&mut self) -> io::Result<()> {
        let mut start = Vec::new();
        self.input.by_ref().take(MARK_BYTES_MAX).read_to_end(&mut start)?;
        let (encoding, mark_bytes) = Encoding::for_bom(&start).unwrap_or((UTF_8, 0));
        self.state = if encoding == UTF_8 {
            State::Unchanged
        } else {
            State::Utf16(encoding.new_decoder_without_bom_handling())
        };
        self.push(&start[mark_bytes..], false);
        Ok(())
    }

    /// Adds the text of `chunk` to the output.
    fn push(&mut self, chunk: &[u8], is_last: bool) {
        let State::Utf16(decoder) = &mut self.state else { return self.text.extend(chunk) };
        let capacity = decoder.max_utf8_buffer_length_without_replacement(chunk.len()).expect("a chunk is small");
        let mut text = String::with_capacity(capacity);
        let (result, _) = decoder.decode_to_string_without_replacement(chunk, &mut text, is_last);
        self.text.extend(text.as_bytes());
        match result {
            DecoderResult::InputEmpty if is_last => self.state = State::Ended,
            DecoderResult::InputEmpty => {}
            DecoderResult::Malformed(..) => self.state = State::Malformed,
            DecoderResult::OutputFull => unreachable!("the capacity covers the whole chunk"),
        }
    }
}

/// Returns the number of the line in which `text` ends, from 1.
fn line_after(text: &[u8]) -> usize {
    text.split(|byte| *byte == b'\n').count()
}

const MARK_BYTES_MAX: u64 = 3;
const CHUNK_BYTES: usize = 8 << 10;
const MALFORMED: &str =
    "the text has the byte order mark of UTF-16, but a character is malformed or cut off; save it as UTF-8";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_byte_order_mark_changes_the_bytes() {
        let cases: [(&[u8], &[u8]); 7] = [
            (b"\xef\xbb\xbfa\xff\r\n", b"a\xff\r\n"),
            (b"\xff\xfe\xe9\0\n\0", "é\n".as_bytes()),
            (b"\xfe\xff\0\xe9\0\n", "é\n".as_bytes()),
            (b"\xff\xfe", b""),
            (b"\xef\xbb\xbf", b""),
            (b"\xe9\0\xef\xbb\xbf", b"\xe9\0\xef\xbb\xbf"),
            (b"a", b"a"),
        ];
        for (input, expected) in cases {
            let mut text = Vec::new();
            decode(input).read_to_end(&mut text).expect("readable");
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn character_may_span_two_reads() {
        let expected = "a😀\n".repeat(CHUNK_BYTES);
        let input: Vec<_> = format!("\u{feff}{expected}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for split in 0..12 {
            let (head, rest) = input.split_at(split);
            assert_eq!(io::read_to_string(decode(head.chain(rest))).expect("valid"), expected);
        }
    }

    #[test]
    fn malformed_utf16_fails_after_the_preceding_text() {
        for ending in [&b"b"[..], b"\x3d\xd8", b"\x3d\xd8b\0", b"\0\xdeb\0"] {
            let mut text = Vec::new();
            let error = decode(b"\xff\xfea\0\n\0".chain(ending)).read_to_end(&mut text).unwrap_err();
            assert_eq!(error.to_string(), MALFORMED);
            assert_eq!(text, b"a\n");
        }
    }
}
