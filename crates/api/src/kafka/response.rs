//! Encoding of responses, including their length prefix and header.

use bytes::{BufMut as _, Bytes};
use kafka_protocol::messages::FetchResponse;
use kafka_protocol::messages::fetch_response::PartitionData;

use super::LENGTH_BYTES;
use super::messages::Response;
use super::request::RequestHeader;

/// The reason that a response cannot be encoded. It indicates a bug in the handler of the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The response exceeds 2 GiB.
    #[error("the response is too large")]
    TooLarge,
    /// A field has a value that this version cannot represent.
    #[error("{0}")]
    InvalidField(String),
}

/// Encodes the response to the request that has `header`.
///
/// # Errors
/// See [`EncodeError`].
pub fn encode_response<R: Response>(header: RequestHeader, response: &R) -> Result<Bytes, EncodeError> {
    let mut frame = encode_without_length(header, response)?;
    set_length(&mut frame, 0)?;
    Ok(frame.into())
}

/// Encodes a Fetch response as a sequence of chunks, without copying large slices of records.
///
/// `records` has one entry for each partition of `response`, in order. It replaces the partition's `records` field.
///
/// # Errors
/// See [`EncodeError`].
///
/// # Panics
/// Panics if the numbers of entries and partitions differ.
pub fn encode_fetch_response(
    header: RequestHeader,
    mut response: FetchResponse,
    records: Vec<Vec<Bytes>>,
) -> Result<Vec<Bytes>, EncodeError> {
    assert_eq!(partitions(&mut response).count(), records.len(), "each partition has one list of slices");
    // The encoder does not report the positions of fields. Null and empty records have the same size but differ in
    // every byte, so comparing the two encodings locates them in any version.
    partitions(&mut response).for_each(|partition| partition.records = None);
    let with_nulls = encode_without_length(header, &response)?;
    partitions(&mut response).for_each(|partition| partition.records = Some(Bytes::new()));
    let skeleton = encode_without_length(header, &response)?;
    let is_flexible = header.api.response_header_version(header.version) >= 1;
    let mut chunks = ChunkWriter::new(skeleton.len(), &records);
    let mut position = 0;
    for slices in records {
        let field = (position..skeleton.len()).find(|at| skeleton[*at] != with_nulls[*at]);
        let field = field.expect("each partition has a records field");
        chunks.copied.extend_from_slice(&skeleton[position..field]);
        put_records_length(&mut chunks.copied, slices.iter().map(Bytes::len).sum(), is_flexible)?;
        slices.into_iter().for_each(|slice| chunks.push(slice));
        position = field + if is_flexible { 1 } else { size_of::<i32>() };
    }
    chunks.copied.extend_from_slice(&skeleton[position..]);
    chunks.finish()
}

/// A frame under construction, as copied bytes and the shared slices between them.
struct ChunkWriter {
    copied: Vec<u8>,
    /// Each slice with the position in `copied` at which it belongs.
    shared: Vec<(usize, Bytes)>,
}

impl ChunkWriter {
    fn new(skeleton_bytes: usize, records: &[Vec<Bytes>]) -> Self {
        let small_bytes: usize = records.iter().flatten().map(Bytes::len).filter(|len| *len < SHARED_BYTES_MIN).sum();
        let lengths_bytes = records.len() * size_of::<i32>();
        Self { copied: Vec::with_capacity(skeleton_bytes + lengths_bytes + small_bytes), shared: Vec::new() }
    }

    fn push(&mut self, slice: Bytes) {
        if slice.len() < SHARED_BYTES_MIN {
            self.copied.extend_from_slice(&slice);
        } else {
            self.shared.push((self.copied.len(), slice));
        }
    }

    fn finish(mut self) -> Result<Vec<Bytes>, EncodeError> {
        set_length(&mut self.copied, self.shared.iter().map(|(_, slice)| slice.len()).sum())?;
        let copied = Bytes::from(self.copied);
        let mut chunks = Vec::with_capacity(2 * self.shared.len() + 1);
        let mut start = 0;
        for (end, slice) in self.shared {
            chunks.extend([copied.slice(start..end), slice]);
            start = end;
        }
        chunks.push(copied.slice(start..));
        chunks.retain(|chunk| !chunk.is_empty());
        Ok(chunks)
    }
}

fn partitions(response: &mut FetchResponse) -> impl Iterator<Item = &mut PartitionData> {
    response.responses.iter_mut().flat_map(|topic| &mut topic.partitions)
}

/// Encodes a frame whose length prefix is still 0.
fn encode_without_length<R: Response>(header: RequestHeader, response: &R) -> Result<Vec<u8>, EncodeError> {
    let body_bytes = response.compute_size(header.version).map_err(invalid_field)?;
    let mut frame = Vec::with_capacity(LENGTH_BYTES + HEADER_BYTES_MAX + body_bytes);
    frame.put_bytes(0, LENGTH_BYTES);
    frame.put_i32(header.correlation_id);
    if R::header_version(header.version) >= 1 {
        // The number of tagged fields.
        frame.put_u8(0);
    }
    response.encode(&mut frame, header.version).map_err(invalid_field)?;
    Ok(frame)
}

fn invalid_field(error: impl ToString) -> EncodeError {
    EncodeError::InvalidField(error.to_string())
}

/// Sets the length prefix of a frame that has `shared_bytes` more than those in `frame`.
fn set_length(frame: &mut [u8], shared_bytes: usize) -> Result<(), EncodeError> {
    let length = i32::try_from(frame.len() - LENGTH_BYTES + shared_bytes).map_err(|_| EncodeError::TooLarge)?;
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

fn put_records_length(out: &mut Vec<u8>, len: usize, is_flexible: bool) -> Result<(), EncodeError> {
    let len = i32::try_from(len).map_err(|_| EncodeError::TooLarge)?;
    if !is_flexible {
        out.put_i32(len);
        return Ok(());
    }
    let mut rest = len.unsigned_abs() + 1;
    while rest >= 0x80 {
        out.put_u8(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest.to_le_bytes()[0]);
    Ok(())
}

/// The correlation ID, and an empty list of tagged fields.
const HEADER_BYTES_MAX: usize = 5;
/// Smaller slices are copied, which costs less than another element in a vectored write.
const SHARED_BYTES_MIN: usize = 1024;
