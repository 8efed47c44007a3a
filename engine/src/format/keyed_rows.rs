//! The encoding of changes to keyed rows, in control frames and in checkpoint pieces (docs/contributors/formats.md).
//!
//! ```text
//! changes  count u32 | (key bytes | is put u8 | [value bytes])*
//! ```

use bytes::Bytes;

use crate::format::codec::{Malformed, Reader, Writer};

/// A key with its new value, or with `None` if the row is removed.
pub type RowChange = (Bytes, Option<Bytes>);

/// Returns the size of a change's key and value in bytes.
pub(crate) fn change_bytes((key, value): &RowChange) -> usize {
    key.len() + value.as_ref().map_or(0, Bytes::len)
}

/// Returns an upper bound on the output of [`put_row_changes`], in bytes.
pub(crate) fn encoded_bytes_max(changes: &[RowChange]) -> usize {
    size_of::<u32>() + changes.iter().map(|change| CHANGE_HEADER_BYTES + change_bytes(change)).sum::<usize>()
}

/// Writes a list of changes.
pub(crate) fn put_row_changes(w: &mut Writer, changes: &[RowChange]) {
    w.u32(u32::try_from(changes.len()).expect("a list has a few thousand changes at most"));
    for (key, value) in changes {
        w.bytes(key).u8(u8::from(value.is_some()));
        if let Some(value) = value {
            w.bytes(value);
        }
    }
}

/// Decodes the output of [`put_row_changes`]. The keys and values are copies, so they do not pin the input.
pub(crate) fn get_row_changes(r: &mut Reader<'_>) -> Result<Vec<RowChange>, Malformed> {
    (0..r.u32()?).map(|_| get_row_change(r)).collect()
}

fn get_row_change(r: &mut Reader<'_>) -> Result<RowChange, Malformed> {
    let key = Bytes::copy_from_slice(r.bytes()?);
    match r.u8()? {
        0 => Ok((key, None)),
        1 => Ok((key, Some(Bytes::copy_from_slice(r.bytes()?)))),
        _ => Err(Malformed),
    }
}

/// Two lengths and the flag.
const CHANGE_HEADER_BYTES: usize = 2 * size_of::<u32>() + 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_keep_their_stored_layout_and_truncation_is_detected() {
        let changes = vec![(Bytes::from("a"), Some(Bytes::from("xy"))), (Bytes::from("b"), None)];
        let mut w = Writer::new();
        put_row_changes(&mut w, &changes);
        let bytes = w.finish();
        assert_eq!(bytes, b"\x02\0\0\0\x01\0\0\0a\x01\x02\0\0\0xy\x01\0\0\0b\0");
        assert!(bytes.len() <= encoded_bytes_max(&changes));
        assert_eq!(get_row_changes(&mut Reader::new(&bytes)), Ok(changes));
        assert!((0..bytes.len()).all(|end| get_row_changes(&mut Reader::new(&bytes[..end])).is_err()));
    }
}
