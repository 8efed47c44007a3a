//! Representation of a batch that is forwarded between nodes: the raw bytes and the byte ranges of each record.
//!
//! The receiving node validates all limits again.

use bytes::Bytes;

use crate::config::Cipher;
use crate::fields::encrypted_metered_bytes;
use crate::record::{Batch, BatchBuilder, InvalidBatch, Span};

/// Location of one record within its batch. Ranges are (start, length) in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLocation {
    /// Timestamp supplied by the client, if any.
    pub timestamp: Option<u64>,
    /// Range of the headers, encoded as protobuf fields.
    pub headers: (u32, u32),
    /// Range of the body, or of the whole record if it is encrypted.
    pub body: (u32, u32),
    /// True if the record is encrypted.
    pub is_encrypted: bool,
}

impl Batch {
    /// Returns the location of each record, in order.
    pub fn record_locations(&self) -> impl ExactSizeIterator<Item = RecordLocation> + '_ {
        self.records.iter().map(|record| RecordLocation {
            timestamp: record.timestamp,
            headers: record.headers.into(),
            body: record.body.into(),
            is_encrypted: record.is_encrypted,
        })
    }

    /// Returns the buffer that the record locations refer to.
    #[must_use]
    pub const fn raw(&self) -> &Bytes {
        &self.bytes
    }

    /// Rebuilds and validates a forwarded batch.
    ///
    /// # Errors
    ///
    /// Fails if neither a client nor [`crate::encrypted::encrypt`] could have produced the batch.
    pub fn from_locations(
        bytes: Bytes,
        cipher: Option<Cipher>,
        locations: &[RecordLocation],
    ) -> Result<Self, InvalidBatch> {
        let invalid = |reason: &str| InvalidBatch(reason.to_owned());
        let len = bytes.len();
        let span = |(start, span_len): (u32, u32)| {
            let end = (start as usize).checked_add(span_len as usize);
            end.filter(|end| *end <= len).ok_or_else(|| invalid("record extends beyond the end of its batch"))?;
            Span::new(start as usize, span_len as usize).ok_or_else(|| invalid("record offset does not fit in 32 bits"))
        };
        let mut builder = BatchBuilder::new(bytes.clone());
        for location in locations {
            let body = span(location.body)?;
            if location.is_encrypted {
                let metered_bytes = encrypted_metered_bytes(body.of(&bytes)).filter(|_| cipher.is_some());
                let metered_bytes = metered_bytes
                    .ok_or_else(|| invalid("encrypted record is truncated, or its batch has no cipher"))?;
                builder.push_encrypted(location.timestamp, body, metered_bytes)?;
            } else {
                builder.push(location.timestamp, span(location.headers)?, body)?;
            }
        }
        let mut batch = builder.finish()?;
        if cipher.is_some() && batch.records.iter().any(|record| !record.is_encrypted && !record.is_command) {
            return Err(invalid("encrypted batch contains a plaintext record"));
        }
        batch.cipher = cipher;
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encrypted::encrypt;

    /// Returns a batch of one plaintext record with a header, and one command.
    fn batch() -> Batch {
        let bytes = b"\x12\x06\x0a\x01n\x12\x01vbody\x12\x06\x12\x04trim\0\0\0\0\0\0\0\x07";
        let mut builder = BatchBuilder::new(Bytes::from_static(bytes));
        let span = |start, len| Span::new(start, len).expect("small");
        builder.push(Some(5), span(0, 8), span(8, 4)).expect("valid");
        builder.push(None, span(12, 8), span(20, 8)).expect("valid");
        builder.finish().expect("valid")
    }

    fn rebuild(batch: &Batch, locations: &[RecordLocation]) -> Result<Batch, InvalidBatch> {
        Batch::from_locations(batch.bytes.clone(), batch.cipher, locations)
    }

    #[test]
    fn plaintext_and_encrypted_batches_round_trip() {
        let plaintext = batch();
        let envelope = |_, plaintext: &[u8], out: &mut Vec<u8>| {
            out.extend(plaintext.iter().map(|byte| !byte));
            Ok::<_, ()>(())
        };
        let encrypted = encrypt(&plaintext, Cipher::Aegis256, 0, envelope).expect("the test cipher never fails");
        for batch in [plaintext, encrypted] {
            let locations: Vec<_> = batch.record_locations().collect();
            assert_eq!(rebuild(&batch, &locations), Ok(batch));
        }
    }

    #[test]
    fn invalid_locations_are_rejected() {
        let plaintext = batch();
        let [record, command] = plaintext.record_locations().collect::<Vec<_>>()[..] else {
            panic!("expected two records")
        };
        for locations in [
            vec![],
            vec![RecordLocation { body: (8, 30), ..record }],
            vec![RecordLocation { headers: (u32::MAX, 1), ..record }],
            vec![RecordLocation { is_encrypted: true, ..record }],
            vec![RecordLocation { body: (20, 7), ..command }],
        ] {
            assert!(rebuild(&plaintext, &locations).is_err(), "{locations:?}");
        }
        let other = Batch { cipher: Some(Cipher::Aegis256), ..plaintext };
        assert!(rebuild(&other, &[record]).is_err(), "a plaintext record in an encrypted batch");
    }
}
