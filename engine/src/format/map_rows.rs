//! The rows of the cluster map among the keyed rows of the metadata group
//! (docs/contributors/design/placement.md#the-control-plane).
//!
//! ```text
//! key  kind u8 (`RowKind::ClusterMap`) | basin u64 (0) | the key of a `replication::control::Row`
//! ```

use bytes::Bytes;
use registry::store::RowKind;
use replication::control::{ClusterMap, Row, Undecodable};

use crate::format::keyed_rows::RowChange;

/// The start of the key of every row of the cluster map.
pub(crate) const MAP_PREFIX: [u8; 9] = [RowKind::ClusterMap as u8, 0, 0, 0, 0, 0, 0, 0, 0];

/// Applies those of the published `changes` that belong to the cluster map.
///
/// Removals are ignored. The controller deletes no row, so only a snapshot from a replica that is behind causes one.
///
/// # Errors
///
/// If a row cannot be decoded. All other rows are applied.
pub fn apply_map_rows(map: &mut ClusterMap, changes: &[RowChange]) -> Result<(), Undecodable> {
    let mut result = Ok(());
    for (key, value) in changes {
        if let (Some(key), Some(value)) = (key.strip_prefix(&MAP_PREFIX), value) {
            result = map.apply(key, value).and(result);
        }
    }
    result
}

/// Returns the keyed row that stores a row of the cluster map.
pub(crate) fn to_keyed_row((key, value): Row) -> (Bytes, Bytes) {
    ([&MAP_PREFIX[..], &key[..]].concat().into(), value)
}
