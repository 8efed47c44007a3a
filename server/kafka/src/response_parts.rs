//! Helpers with which the handlers of the group and transaction APIs build their responses.

use kafka_protocol::protocol::StrBytes;
use model::kafka::ErrorCode;
use node::memory::{Charge, MemoryCategory};

use super::context::RequestContext;

/// The memory of one item of a response without its strings, in bytes.
const ITEM_BYTES: usize = 192;

/// The memory of a response whose size does not follow from the size of its request.
pub(crate) struct ResponseMemory(Charge);

impl ResponseMemory {
    pub(crate) fn new(cx: &RequestContext) -> Self {
        Self(Charge::new(&cx.budget, MemoryCategory::Responses))
    }

    /// Charges for items whose strings have the given sizes in bytes. Fails with an error that clients retry.
    pub(crate) fn add(&mut self, sizes: impl Iterator<Item = usize>) -> Result<(), ErrorCode> {
        let is_granted = self.0.try_grow(sizes.map(|bytes| ITEM_BYTES + bytes).sum());
        is_granted.then_some(()).ok_or(ErrorCode::CoordinatorNotAvailable)
    }
}

/// Converts a string for a response.
pub(crate) fn text(text: impl Into<String>) -> StrBytes {
    StrBytes::from_string(text.into())
}

/// Returns the error code of a result on the wire.
pub(crate) fn code_of<T>(result: &Result<T, ErrorCode>) -> i16 {
    result.as_ref().err().map_or(0, |error| error.code())
}
