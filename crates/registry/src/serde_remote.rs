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
