//! Removes the names of corrupt streams from the cluster status, for a client that is limited to some streams.
//!
//! All clients share one cached report, so this works on its JSON.

use bytes::Bytes;
use model::Operation;
use node::auth::Access;
use node::auth::reach::Reach;
use node::health::corruption::without_names;
use node::offload::{JobQueue, offload};
use s2::response::encode;
use serde_json::Value;

/// Returns the encoded cluster status as the client may see it.
pub(super) async fn status_for(access: &Access, status: Bytes) -> Bytes {
    if Reach::of(access, &[Operation::AccountMetrics]).covers_everything() {
        return status;
    }
    let redact = move || {
        let mut status = serde_json::from_slice(&status).expect("this node has encoded the status");
        remove_names(&mut status);
        encode(&status)
    };
    offload(JobQueue::Responses(access.holder()), redact).await
}

fn remove_names(value: &mut Value) {
    match value {
        Value::String(text) => {
            if let Some(redacted) = without_names(text) {
                *text = redacted;
            }
        }
        Value::Array(items) => items.iter_mut().for_each(remove_names),
        Value::Object(fields) => fields.values_mut().for_each(remove_names),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
