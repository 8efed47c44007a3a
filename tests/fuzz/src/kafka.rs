//! Fuzzes Kafka requests. A request is either rejected, or the decoder reads exactly the bytes that were verified.

use api::kafka::CheckedRequest;
use bytes::Bytes;

const ELEMENTS_MAX: usize = 4096;

/// Runs the target. The input is one request without its length prefix.
pub fn kafka(input: &[u8]) {
    let Ok(request) = CheckedRequest::new(&Bytes::copy_from_slice(input), ELEMENTS_MAX) else { return };
    assert!(request.elements_count() <= input.len(), "every element takes at least one byte");
    assert_eq!(request.compare_with_decoder().unwrap_or(0), 0, "the schema and the decoder disagree");
}
