//! The header `Idempotency-Key` of a unary append (docs/concepts/idempotent-appends.md).
//!
//! The IETF's draft-ietf-httpapi-idempotency-key-header makes the value a quoted string of RFC 8941. Most clients send
//! it without quotes, so both forms name the same key.

use model::IdempotencyKey;

use crate::status::{ApiError, Code};

/// The name of the header.
pub const NAME: &str = "idempotency-key";

/// Parses all values of the header in one request. Returns `None` if there are none.
///
/// # Errors
///
/// 400 `bad_header` if the header is repeated, or if its key is malformed, empty or too long.
pub fn parse<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Result<Option<IdempotencyKey>, ApiError> {
    let mut values = values.into_iter().map(<[u8]>::trim_ascii);
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(bad_header("a request can have only one"));
    }
    let key = match value {
        [b'"', quoted @ ..] => IdempotencyKey::new(&unquote(quoted).ok_or_else(|| bad_header(BAD_QUOTES))?),
        bare => IdempotencyKey::new(bare),
    };
    key.map(Some).map_err(|invalid| bad_header(&invalid.0))
}

/// Returns the error of a `kind` of request that cannot honour the header.
#[must_use]
pub fn refusal(kind: &str) -> ApiError {
    bad_header(&format!("{kind} cannot have it; send a unary append, or set `idempotency_key` in each batch"))
}

/// Decodes what follows the opening quote. Returns `None` unless that ends with the closing quote.
fn unquote(quoted: &[u8]) -> Option<Vec<u8>> {
    let mut key = Vec::new();
    let mut rest = quoted.iter().copied();
    loop {
        match rest.next()? {
            b'"' => return rest.next().is_none().then_some(key),
            b'\\' => key.push(rest.next().filter(|escaped| matches!(escaped, b'"' | b'\\'))?),
            byte => key.push(byte),
        }
    }
}

fn bad_header(reason: &str) -> ApiError {
    ApiError::new(Code::BadHeader, format!("Invalid header `{NAME}`: {reason}"))
}

const BAD_QUOTES: &str = "a quoted key must end with its closing quote, and can escape only quotes and backslashes";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_and_quoted_values_name_the_same_key() {
        for (value, key) in [("a b", "a b"), (r#" "a b" "#, "a b"), (r#""a\"\\""#, r#"a"\"#), (r#"a"\"#, r#"a"\"#)] {
            assert_eq!(parse([value.as_bytes()]), Ok(IdempotencyKey::new(key.as_bytes()).ok()), "{value}");
        }
        assert_eq!(parse(None), Ok(None));
    }

    #[test]
    fn a_malformed_or_repeated_header_is_rejected() {
        for value in ["", r#""""#, r#"""#, r#""a"#, r#""a\""#, r#""a\n""#, r#""a", "b""#, &"a".repeat(129)] {
            assert_eq!(parse([value.as_bytes()]).map_err(|error| error.code()), Err(Some(Code::BadHeader)), "{value}");
        }
        assert!(parse([&b"a"[..], b"a"]).is_err());
    }
}
