//! Serde definitions for the foreign types that appear in forwarded requests and their responses.

use model::BasinId;
use model::consumer::{ConsumerId, ConsumerStart, CursorKey};
use model::kafka::TopicId;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
#[serde(remote = "BasinId")]
pub(crate) struct BasinIdDef(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "TopicId")]
pub(crate) struct TopicIdDef(u128);

#[derive(Serialize, Deserialize)]
#[serde(remote = "ConsumerId")]
pub(crate) struct ConsumerIdDef(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "ConsumerStart")]
pub(crate) enum ConsumerStartDef {
    Now,
    Earliest,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "CursorKey")]
pub(crate) struct CursorKeyDef([u8; 32]);

pub(crate) mod error_code {
    use model::kafka::ErrorCode;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(code: &ErrorCode, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_i16(code.code())
    }

    /// Decodes an error code. A newer node may send one that this version does not know.
    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ErrorCode, D::Error> {
        Ok(ErrorCode::from_code(i16::deserialize(from)?).unwrap_or(ErrorCode::UnknownServerError))
    }
}
