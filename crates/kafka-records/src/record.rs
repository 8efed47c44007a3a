//! The encoding of one record in a batch. All integers are zigzag varints, and a length of -1 means null.
//!
//! ```text
//! length | attributes u8 | timestamp_delta | offset_delta | key | value | headers_count | (name | value)*
//! ```

use model::kafka::BatchHeader;
use model::varint;

/// One record of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// The offset.
    pub offset: u64,
    /// The timestamp that Kafka consumers see, in Unix milliseconds. It is -1 if the producer set none.
    pub timestamp: i64,
    /// The key.
    pub key: Option<&'a [u8]>,
    /// The value. `None` marks a tombstone.
    pub value: Option<&'a [u8]>,
    /// The encoded headers, without their count.
    headers: &'a [u8],
    /// The encoded key, value and headers, which do not depend on the batch.
    pub(crate) content: &'a [u8],
}

impl<'a> Record<'a> {
    /// Parses the bytes after a record's length. Returns `None` unless they are exactly one valid record.
    pub(crate) fn parse(bytes: &'a [u8], batch: &BatchHeader) -> Option<Self> {
        let mut input = Input(bytes.get(1..)?);
        let timestamp = batch.base_timestamp.checked_add(input.long()?)?;
        let timestamp = if batch.is_log_append_time() { batch.max_timestamp } else { timestamp };
        let offset = batch.base_offset + u64::try_from(input.int()?).ok()?;
        let content = input.0;
        let key = input.nullable()?;
        let value = input.nullable()?;
        let headers_count = u32::try_from(input.int()?).ok()?;
        let headers = input.0;
        for _ in 0..headers_count {
            input.header()?;
        }
        input.0.is_empty().then_some(Self { offset, timestamp, key, value, headers, content })
    }

    /// Returns the headers as (name, value), in order.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let mut input = Input(self.headers);
        std::iter::from_fn(move || input.header())
    }
}

/// The maximum size of an encoded 32-bit integer, in bytes.
pub(crate) const INT_BYTES_MAX: usize = 5;

/// Parses the length at the start of a record. Returns the sizes of the length field and of the rest, in bytes.
pub(crate) fn parse_length(bytes: &[u8]) -> Option<(usize, usize)> {
    let mut input = Input(bytes);
    let length = usize::try_from(input.int()?).ok()?;
    Some((bytes.len() - input.0.len(), length))
}

/// Appends the fields that precede a record's key. `content_bytes` is the encoded size of the key, value and headers.
pub(crate) fn put_prefix(out: &mut Vec<u8>, timestamp_delta: i64, offset_delta: u32, content_bytes: usize) {
    let timestamp_delta = zigzag(timestamp_delta);
    let offset_delta = zigzag(offset_delta.into());
    put_length(out, 1 + varint::len(timestamp_delta) + varint::len(offset_delta) + content_bytes);
    out.push(0);
    varint::push(out, timestamp_delta);
    varint::push(out, offset_delta);
}

/// The key, value and headers of a record that is to be encoded.
pub(crate) struct Content<'a, N> {
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) headers: &'a [(N, Option<&'a [u8]>)],
}

impl<N: AsRef<[u8]>> Content<'_, N> {
    /// Appends a whole record.
    pub(crate) fn put_record(&self, out: &mut Vec<u8>, timestamp_delta: i64, offset_delta: u32) {
        let headers = self.headers.iter().flat_map(|(name, value)| [Some(name.as_ref()), *value]);
        let fields_bytes: usize = [self.key, self.value].into_iter().chain(headers.clone()).map(nullable_bytes).sum();
        put_prefix(out, timestamp_delta, offset_delta, fields_bytes + length_bytes(self.headers.len()));
        put_nullable(out, self.key);
        put_nullable(out, self.value);
        put_length(out, self.headers.len());
        headers.for_each(|field| put_nullable(out, field));
    }
}

/// The unparsed rest of a record.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn long(&mut self) -> Option<i64> {
        let (value, end) = varint::get(self.0, 0)?;
        self.0 = &self.0[end..];
        Some((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
    }

    fn int(&mut self) -> Option<i32> {
        let before = self.0.len();
        i32::try_from(self.long()?).ok().filter(|_| before - self.0.len() <= INT_BYTES_MAX)
    }

    /// Returns `None` if the field is malformed, and `Some(None)` if it is null.
    fn nullable(&mut self) -> Option<Option<&'a [u8]>> {
        match self.int()? {
            -1 => Some(None),
            length => self.0.split_off(..usize::try_from(length).ok()?).map(Some),
        }
    }

    fn header(&mut self) -> Option<(&'a [u8], Option<&'a [u8]>)> {
        Some((self.nullable()??, self.nullable()?))
    }
}

const fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

const fn length_bytes(length: usize) -> usize {
    varint::len((length as u64) << 1)
}

fn put_length(out: &mut Vec<u8>, length: usize) {
    varint::push(out, (length as u64) << 1);
}

fn nullable_bytes(field: Option<&[u8]>) -> usize {
    field.map_or(1, |field| length_bytes(field.len()) + field.len())
}

fn put_nullable(out: &mut Vec<u8>, field: Option<&[u8]>) {
    match field {
        Some(field) => {
            put_length(out, field.len());
            out.extend_from_slice(field);
        }
        None => varint::push(out, zigzag(-1)),
    }
}
