//! The request that clears the epoch of a stream (docs/guides/leases.md).

use model::Epoch;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::json::{Object, decode_body};
use crate::status::{ApiError, Code};

/// Decodes the JSON body of the request, and returns the epoch that it names.
///
/// # Errors
///
/// 400 `bad_json`, or the error of [`epoch_to_clear`].
pub fn parse_clear(body: &[u8]) -> Result<Epoch, ApiError> {
    let Object(ClearJson { epoch }) = decode_body(body)?;
    epoch_to_clear(epoch)
}

/// Validates the field `epoch` of the request.
///
/// # Errors
///
/// 422 `invalid` if no stream can have this epoch.
pub fn epoch_to_clear(epoch: u64) -> Result<Epoch, ApiError> {
    let reason = "`epoch` must be from 1 to 2^53 - 1; name the stream's current epoch, which `epoch_mismatch` reports";
    Epoch::new(epoch).ok_or_else(|| ApiError::new(Code::Invalid, reason))
}

/// A request to clear the epoch of a stream.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "ClearEpochRequest")]
pub(crate) struct ClearJson {
    /// The stream's current epoch. The error `epoch_mismatch` reports it.
    #[schemars(range(min = 1, max = Epoch::VALUE_MAX))]
    epoch: u64,
}
