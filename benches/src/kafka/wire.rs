//! The primitive types and the error codes of the Kafka protocol, in the encoding without tagged fields.

use anyhow::{Result, ensure};
use bytes::{Buf, BufMut, Bytes};
use model::kafka::ErrorCode;

/// The key of an API, and the version that this client sends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Api {
    key: i16,
    version: i16,
}

impl Api {
    pub(super) const PRODUCE: Self = Self { key: 0, version: 3 };
    pub(super) const FETCH: Self = Self { key: 1, version: 4 };
    pub(super) const METADATA: Self = Self { key: 3, version: 4 };
    pub(super) const SASL_HANDSHAKE: Self = Self { key: 17, version: 1 };
    pub(super) const CREATE_TOPICS: Self = Self { key: 19, version: 4 };
    pub(super) const DELETE_TOPICS: Self = Self { key: 20, version: 1 };
    pub(super) const SASL_AUTHENTICATE: Self = Self { key: 36, version: 0 };
}

/// An encoder of one request.
#[derive(Debug)]
pub(super) struct Request(Vec<u8>);

impl Request {
    /// Writes the header. Responses arrive in order, so all requests have the correlation ID 0 and can be sent again.
    pub(super) fn new(api: Api) -> Self {
        Self(vec![0; 4]).int16(api.key).int16(api.version).int32(0).string("millrace-bench")
    }

    pub(super) fn int8(mut self, value: i8) -> Self {
        self.0.put_i8(value);
        self
    }

    pub(super) fn int16(mut self, value: i16) -> Self {
        self.0.put_i16(value);
        self
    }

    pub(super) fn int32(mut self, value: i32) -> Self {
        self.0.put_i32(value);
        self
    }

    pub(super) fn offset(mut self, value: u64) -> Self {
        self.0.put_u64(value);
        self
    }

    /// Writes the length of an array.
    pub(super) fn array(self, length: usize) -> Self {
        self.int32(i32::try_from(length).expect("a request has a few MiB"))
    }

    pub(super) fn string(self, text: &str) -> Self {
        let mut request = self.int16(i16::try_from(text.len()).expect("the arguments limit the length of strings"));
        request.0.put_slice(text.as_bytes());
        request
    }

    pub(super) fn bytes(self, bytes: &[u8]) -> Self {
        let mut request = self.array(bytes.len());
        request.0.put_slice(bytes);
        request
    }

    /// Returns the request with its size prefix.
    pub(super) fn finish(mut self) -> Vec<u8> {
        let size = u32::try_from(self.0.len() - 4).expect("a request has a few MiB");
        self.0[..4].copy_from_slice(&size.to_be_bytes());
        self.0
    }
}

/// A decoder of one response. It reads null as empty.
#[derive(Debug)]
pub(super) struct Response(pub(super) Bytes);

impl Response {
    pub(super) fn int16(&mut self) -> Result<i16> {
        Ok(self.take(2)?.get_i16())
    }

    pub(super) fn int32(&mut self) -> Result<i32> {
        Ok(self.take(4)?.get_i32())
    }

    pub(super) fn offset(&mut self) -> Result<u64> {
        Ok(self.take(8)?.get_u64())
    }

    /// Reads the length of an array.
    pub(super) fn array(&mut self) -> Result<usize> {
        Ok(usize::try_from(self.int32()?).unwrap_or(0))
    }

    /// Skips an array whose elements have a fixed size, and returns its length.
    pub(super) fn skip_array(&mut self, element_bytes: usize) -> Result<usize> {
        let length = self.array()?;
        self.take(length.saturating_mul(element_bytes))?;
        Ok(length)
    }

    /// Reads the length of an array that must have one element.
    pub(super) fn single(&mut self) -> Result<()> {
        ensure!(self.array()? == 1, "the response does not match the request");
        Ok(())
    }

    /// Reads up to the error code of the only partition of a Produce or Fetch response.
    pub(super) fn single_partition(&mut self) -> Result<()> {
        self.single()?;
        let _topic = self.string()?;
        self.single()?;
        let _index = self.int32()?;
        self.error_code()
    }

    pub(super) fn string(&mut self) -> Result<String> {
        let length = usize::try_from(self.int16()?).unwrap_or(0);
        Ok(String::from_utf8_lossy(&self.take(length)?).into_owned())
    }

    pub(super) fn bytes(&mut self) -> Result<Bytes> {
        let length = self.array()?;
        self.take(length)
    }

    /// Reads an error code, and fails with a [`BrokerError`] unless it is 0.
    pub(super) fn error_code(&mut self) -> Result<()> {
        BrokerError::check(self.int16()?, "")
    }

    /// Like [`Self::error_code`], for a code that is followed by a message.
    pub(super) fn error_code_and_message(&mut self) -> Result<()> {
        let code = self.int16()?;
        BrokerError::check(code, &self.string()?)
    }

    pub(super) fn take(&mut self, length: usize) -> Result<Bytes> {
        ensure!(length <= self.0.len(), "the response is truncated");
        Ok(self.0.split_to(length))
    }
}

/// An error code in a response.
#[derive(Debug, thiserror::Error)]
#[error("the broker returned {description}")]
pub(super) struct BrokerError {
    code: Option<ErrorCode>,
    description: String,
}

impl BrokerError {
    fn check(number: i16, message: &str) -> Result<()> {
        if number == 0 {
            return Ok(());
        }
        let code = ErrorCode::from_code(number);
        let name = code.map_or_else(|| format!("error {number}"), |code| code.name().to_owned());
        let description = if message.is_empty() { name } else { format!("{name}: {message}") };
        Err(Self { code, description }.into())
    }

    /// Returns true if `error` means that the leader of a partition has changed, or is not ready yet.
    pub(super) fn is_leader_change(error: &anyhow::Error) -> bool {
        error.downcast_ref::<Self>().and_then(|error| error.code).is_some_and(|code| LEADER_CHANGES.contains(&code))
    }
}

const LEADER_CHANGES: [ErrorCode; 4] = [
    ErrorCode::UnknownTopicOrPartition,
    ErrorCode::LeaderNotAvailable,
    ErrorCode::NotLeaderOrFollower,
    ErrorCode::OffsetNotAvailable,
];
