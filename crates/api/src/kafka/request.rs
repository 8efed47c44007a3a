//! Request headers, and requests whose lengths have been verified.

use bytes::Bytes;
use kafka_protocol::messages::ApiKey;

use super::messages::{Request, request_schema};
use super::schema::{DecodeError, Walk};

/// The fields that begin every request. They can be parsed even if the version is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestHeader {
    /// The API.
    pub api: ApiKey,
    /// The version of the API.
    pub version: i16,
    /// The number that the response must repeat.
    pub correlation_id: i32,
}

/// A request that is safe to decode: every length lies within it, and it has a bounded number of elements.
#[derive(Debug, Clone)]
pub struct CheckedRequest {
    header: RequestHeader,
    client_id: Bytes,
    body: Bytes,
    elements_count: usize,
}

impl RequestHeader {
    const BYTES: usize = 8;

    /// Parses the start of `frame`, a request without its length prefix.
    ///
    /// # Errors
    /// Fails if the frame is too short or the API key is unknown.
    pub fn parse(frame: &[u8]) -> Result<Self, DecodeError> {
        let &[k0, k1, v0, v1, correlation_id @ ..] =
            frame.first_chunk::<{ Self::BYTES }>().ok_or(DecodeError::Truncated)?;
        let key = i16::from_be_bytes([k0, k1]);
        Ok(Self {
            api: ApiKey::try_from(key).map_err(|()| DecodeError::UnknownApi(key))?,
            version: i16::from_be_bytes([v0, v1]),
            correlation_id: i32::from_be_bytes(correlation_id),
        })
    }
}

impl CheckedRequest {
    /// Verifies `frame`, a request without its length prefix. Like Kafka, ignores bytes after the last field.
    ///
    /// # Errors
    /// Fails if the API or version has no decoder, a length is invalid, or there are more than `elements_max` elements.
    pub fn new(frame: &Bytes, elements_max: usize) -> Result<Self, DecodeError> {
        let header @ RequestHeader { api, version, .. } = RequestHeader::parse(frame)?;
        let fields = request_schema(api, version).ok_or(DecodeError::Unsupported(api, version))?;
        let is_flexible = api.request_header_version(version) >= 2;
        let mut walk = Walk { rest: &frame[RequestHeader::BYTES..], version, is_flexible, elements_left: elements_max };
        let client_id = frame.slice_ref(walk.short_string()?);
        // The header ends with tagged fields of its own.
        walk.skip_struct(&[])?;
        let body_start = frame.len() - walk.rest.len();
        walk.skip_struct(fields)?;
        let body = frame.slice(body_start..frame.len() - walk.rest.len());
        Ok(Self { header, client_id, body, elements_count: elements_max - walk.elements_left })
    }

    /// Returns the header.
    #[must_use]
    pub const fn header(&self) -> RequestHeader {
        self.header
    }

    /// Returns the client ID, which need not be valid UTF-8. A null ID is empty.
    #[must_use]
    pub fn client_id(&self) -> &[u8] {
        &self.client_id
    }

    /// Returns the number of elements in all arrays, plus two for each tagged field.
    #[must_use]
    pub const fn elements_count(&self) -> usize {
        self.elements_count
    }

    /// Returns the size of the request without its header, in bytes.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        self.body.len()
    }

    /// Decodes the request. Strings and byte fields are slices of the frame.
    ///
    /// # Errors
    /// Fails if a string is not UTF-8, or a field is null although it must not be.
    ///
    /// # Panics
    /// Panics if `R` belongs to another API.
    pub fn decode<R: Request>(mut self) -> Result<R, DecodeError> {
        assert_eq!(R::API, self.header.api, "the request was verified against the schema of its own API");
        let request = R::decode(&mut self.body, self.header.version)
            .map_err(|error| DecodeError::InvalidValue(error.to_string()))?;
        debug_assert!(self.body.is_empty(), "the schema and the decoder disagree on {:?}", self.header);
        Ok(request)
    }

    /// Decodes a request of any API, for tests and fuzzing. Returns the number of verified bytes that the decoder did
    /// not read, which must be 0, or `None` if the decoder rejects a value.
    #[cfg(any(test, feature = "fuzzing"))]
    #[must_use]
    pub fn compare_with_decoder(mut self) -> Option<usize> {
        let is_decoded = super::messages::decode_and_discard(self.header.api, self.header.version, &mut self.body);
        is_decoded.then_some(self.body.len())
    }
}
