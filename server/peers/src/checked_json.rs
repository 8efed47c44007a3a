//! JSON objects whose last field is a checksum of the others, so that a flipped bit cannot pass for another number.
//!
//! Earlier versions ignore the field and do not write it, so an object without it is accepted.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes a struct that has at least one field.
pub(crate) fn encode(value: &impl Serialize) -> serde_json::Result<String> {
    let text = serde_json::to_string(value)?;
    let fields = text.strip_suffix('}').expect("a struct is encoded as an object");
    Ok(format!("{fields}{CHECKSUM}{}}}", crc32c::crc32c(fields.as_bytes())))
}

/// Returns `None` if the object is corrupt.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let text = str::from_utf8(bytes).ok()?;
    let is_intact = |(fields, rest): (&str, &str)| rest == format!("{}}}", crc32c::crc32c(fields.as_bytes()));
    serde_json::from_str(text).ok().filter(|_| text.rsplit_once(CHECKSUM).is_none_or(is_intact))
}

const CHECKSUM: &str = r#","crc32c":"#;

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Sample {
        age: u64,
    }

    #[test]
    fn no_flipped_bit_yields_another_value() {
        let sample = Sample { age: 1234 };
        let text = encode(&sample).unwrap().into_bytes();
        assert_eq!(decode(&text), Some(Sample { age: 1234 }));
        assert_eq!(decode(br#"{"age":1234}"#), Some(Sample { age: 1234 }));
        for bit in 0..8 * text.len() {
            let mut flipped = text.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<Sample>(&flipped).is_none_or(|decoded| decoded == sample), "bit {bit}");
        }
    }
}
