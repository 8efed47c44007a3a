//! Representation of a batch that is forwarded between nodes: the raw bytes and the byte ranges of each record.
//!
//! The receiving node validates all limits again.

use bytes::Bytes;

use crate::config::Cipher;
use crate::fields::sealed_metered_bytes;
use crate::record::{Batch, BatchBuilder, InvalidBatch, Span};

/// Location of one record within its batch. Ranges are (start, length) in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// Timestamp supplied by the client, if any.
    pub timestamp: Option<u64>,
    /// Range of the headers, encoded as protobuf fields.
    pub headers: (u32, u32),
    /// Range of the body, or of the whole record if it is encrypted.
    pub body: (u32, u32),
    /// True if the record is encrypted.
    pub is_sealed: bool,
}

impl Batch {
    /// Returns the location of each record, in order.
    pub fn parts(&self) -> impl ExactSizeIterator<Item = Part> + '_ {
        self.records.iter().map(|record| Part {
            timestamp: record.timestamp,
            headers: record.headers.into(),
            body: record.body.into(),
            is_sealed: record.is_sealed,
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
    /// Fails if neither a client nor [`crate::sealed::encrypt`] could have produced the batch.
    pub fn of_parts(bytes: Bytes, cipher: Option<Cipher>, parts: &[Part]) -> Result<Self, InvalidBatch> {
        let invalid = |why: &str| InvalidBatch(why.to_owned());
        let len = bytes.len();
        let span = |(start, len_of): (u32, u32)| {
            let end = (start as usize).checked_add(len_of as usize);
            end.filter(|end| *end <= len).ok_or_else(|| invalid("record extends beyond the end of its batch"))?;
            Span::new(start as usize, len_of as usize).ok_or_else(|| invalid("record offset does not fit in 32 bits"))
        };
        let mut builder = BatchBuilder::new(bytes.clone());
        for part in parts {
            let body = span(part.body)?;
            if part.is_sealed {
                let metered_bytes = sealed_metered_bytes(body.of(&bytes)).filter(|_| cipher.is_some());
                let metered_bytes = metered_bytes.ok_or_else(|| invalid("encrypted record is truncated, or its batch has no cipher"))?;
                builder.push_sealed(part.timestamp, body, metered_bytes)?;
            } else {
                builder.push(part.timestamp, span(part.headers)?, body)?;
            }
        }
        let mut batch = builder.finish()?;
        if cipher.is_some() && batch.records.iter().any(|record| !record.is_sealed && !record.is_command) {
            return Err(invalid("encrypted batch contains a plaintext record"));
        }
        batch.cipher = cipher;
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sealed::seal;

    /// Returns a batch of one plaintext record with a header, and one command.
    fn batch() -> Batch {
        let bytes = b"\x12\x06\x0a\x01n\x12\x01vbody\x12\x06\x12\x04trim\0\0\0\0\0\0\0\x07";
        let mut builder = BatchBuilder::new(Bytes::from_static(bytes));
        let span = |start, len| Span::new(start, len).expect("small");
        builder.push(Some(5), span(0, 8), span(8, 4)).expect("valid");
        builder.push(None, span(12, 8), span(20, 8)).expect("valid");
        builder.finish().expect("valid")
    }

    fn again(batch: &Batch, parts: &[Part]) -> Result<Batch, InvalidBatch> {
        Batch::of_parts(batch.bytes.clone(), batch.cipher, parts)
    }

    #[test]
    fn a_batch_comes_out_as_it_went_in_sealed_or_not() {
        let clear = batch();
        let envelope = |_, clear: &[u8], out: &mut Vec<u8>| {
            out.extend(clear.iter().map(|byte| !byte));
            Ok::<_, ()>(())
        };
        let sealed = seal(&clear, Cipher::Aegis256, 0, envelope).expect("the test cipher never fails");
        for batch in [clear, sealed] {
            let parts: Vec<_> = batch.parts().collect();
            assert_eq!(again(&batch, &parts), Ok(batch));
        }
    }

    #[test]
    fn what_nobody_could_have_made_is_refused() {
        let clear = batch();
        let [record, command] = clear.parts().collect::<Vec<_>>()[..] else { panic!("expected two records") };
        for parts in [
            vec![],
            vec![Part { body: (8, 30), ..record }],
            vec![Part { headers: (u32::MAX, 1), ..record }],
            vec![Part { is_sealed: true, ..record }],
            vec![Part { body: (20, 7), ..command }],
        ] {
            assert!(again(&clear, &parts).is_err(), "{parts:?}");
        }
        let other = Batch { cipher: Some(Cipher::Aegis256), ..clear };
        assert!(again(&other, &[record]).is_err(), "a plaintext record in an encrypted batch");
    }
}
