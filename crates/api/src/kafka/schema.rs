//! Request schemas, and the walk that verifies the lengths in a request without allocating.
//!
//! The walk must read the bytes exactly as the decoder of `kafka-protocol` does, or it would verify other lengths than
//! those that the decoder uses. It rejects every encoding that the two could interpret differently.

use kafka_protocol::messages::ApiKey;

/// The reason that a request cannot be decoded. The protocol has no response for these, so the connection is closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The API key is not known.
    #[error("unknown API key {0}")]
    UnknownApi(i16),
    /// The API, or this version of it, is not supported.
    #[error("version {1} of {0:?} is not supported")]
    Unsupported(ApiKey, i16),
    /// A field or a declared length extends beyond the request.
    #[error("the request is truncated")]
    Truncated,
    /// A length is negative, too large or inconsistent.
    #[error("the request has an invalid length field")]
    InvalidLength,
    /// The request has more array elements and tagged fields than the limit.
    #[error("the request has too many array elements")]
    TooManyElements,
    /// The lengths are valid, but a value is not, such as a string that is not UTF-8.
    #[error("the request has an invalid value: {0}")]
    InvalidValue(String),
}

/// One field of a request, and the versions that have it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Field {
    pub(super) kind: Kind,
    /// The tag, for a tagged field that the decoder knows.
    pub(super) tag: Option<u32>,
    version_min: i16,
    version_max: i16,
}

/// The encoding of a value.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    /// A number, boolean or UUID of this many bytes.
    Fixed(usize),
    Text,
    Blob,
    /// An array of plain values.
    Array(&'static Self),
    Struct(&'static [Field]),
    Structs(&'static [Field]),
    /// A presence byte, followed by a struct if that byte is 1.
    OptionalStruct(&'static [Field]),
}

impl Field {
    /// Returns an untagged field that all versions have.
    pub(super) const fn new(kind: Kind) -> Self {
        Self { kind, tag: None, version_min: 0, version_max: i16::MAX }
    }

    pub(super) const fn since(self, version_min: i16) -> Self {
        Self { version_min, ..self }
    }

    pub(super) const fn until(self, version_max: i16) -> Self {
        Self { version_max, ..self }
    }

    pub(super) const fn tagged(self, tag: u32) -> Self {
        Self { tag: Some(tag), ..self }
    }

    pub(super) const fn is_in(&self, version: i16) -> bool {
        self.version_min <= version && version <= self.version_max
    }
}

/// A cursor over a request. It counts the elements for which the decoder will allocate memory.
pub(super) struct Walk<'a> {
    pub(super) rest: &'a [u8],
    pub(super) version: i16,
    /// True for versions with compact lengths and tagged fields (KIP-482).
    pub(super) is_flexible: bool,
    pub(super) elements_left: usize,
}

impl<'a> Walk<'a> {
    /// Skips a struct, including its tagged fields.
    pub(super) fn skip_struct(&mut self, fields: &[Field]) -> Result<(), DecodeError> {
        let version = self.version;
        for field in fields.iter().filter(|field| field.tag.is_none() && field.is_in(version)) {
            self.skip(field.kind)?;
        }
        if self.is_flexible { self.skip_tagged_fields(fields) } else { Ok(()) }
    }

    /// Reads a nullable string with a 16-bit length. Null yields no bytes.
    pub(super) fn short_string(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = nullable(i16::from_be_bytes(self.array()?).into())?;
        self.take(len)
    }

    fn skip(&mut self, kind: Kind) -> Result<(), DecodeError> {
        match kind {
            Kind::Fixed(len) => self.take(len).map(drop),
            Kind::Text if !self.is_flexible => self.short_string().map(drop),
            Kind::Text => match self.length()? {
                len @ 0..=STRING_BYTES_MAX => self.take(len).map(drop),
                _ => Err(DecodeError::InvalidLength),
            },
            Kind::Blob => self.length().and_then(|len| self.take(len)).map(drop),
            Kind::Array(element) => self.skip_array(*element),
            Kind::Struct(fields) => self.skip_struct(fields),
            Kind::Structs(fields) => self.skip_array(Kind::Struct(fields)),
            Kind::OptionalStruct(fields) => match self.array()? {
                [1] => self.skip_struct(fields),
                _ => Ok(()),
            },
        }
    }

    fn skip_array(&mut self, element: Kind) -> Result<(), DecodeError> {
        let count = self.length()?;
        self.count_elements(count)?;
        (0..count).try_for_each(|_| self.skip(element))
    }

    fn skip_tagged_fields(&mut self, fields: &[Field]) -> Result<(), DecodeError> {
        for _ in 0..self.varint()? {
            self.count_elements(ELEMENTS_PER_TAGGED_FIELD)?;
            let tag = self.varint()?;
            let len = self.varint()? as usize;
            let Some(known) = fields.iter().find(|field| field.tag == Some(tag) && field.is_in(self.version)) else {
                self.take(len)?;
                continue;
            };
            // The decoder ignores the declared length of a field that it knows.
            let before = self.rest.len();
            self.skip(known.kind)?;
            if before - self.rest.len() != len {
                return Err(DecodeError::InvalidLength);
            }
        }
        Ok(())
    }

    fn count_elements(&mut self, count: usize) -> Result<(), DecodeError> {
        self.elements_left = self.elements_left.checked_sub(count).ok_or(DecodeError::TooManyElements)?;
        Ok(())
    }

    /// Reads a compact or 32-bit length. Null yields 0.
    fn length(&mut self) -> Result<usize, DecodeError> {
        if self.is_flexible {
            Ok(self.varint()?.saturating_sub(1) as usize)
        } else {
            nullable(i32::from_be_bytes(self.array()?))
        }
    }

    fn varint(&mut self) -> Result<u32, DecodeError> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| DecodeError::InvalidLength);
            }
        }
        Err(DecodeError::InvalidLength)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (array, rest) = self.rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(*array)
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.rest.split_off(..len).ok_or(DecodeError::Truncated)
    }
}

fn nullable(len: i32) -> Result<usize, DecodeError> {
    if len == -1 { Ok(0) } else { usize::try_from(len).map_err(|_| DecodeError::InvalidLength) }
}

/// Kafka applies the limit of 16-bit lengths to compact strings too.
const STRING_BYTES_MAX: usize = i16::MAX as usize;
/// The decoder stores unknown tagged fields in a B-tree, whose first node is as large as two array elements.
const ELEMENTS_PER_TAGGED_FIELD: usize = 2;
