//! Access token secrets. A secret is returned to the client once; only its hash is stored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use model::SecretHash;
use ring::digest;
use ring::rand::{SecureRandom as _, SystemRandom};

/// Prefix of all secrets, so that people and secret scanners can recognize them.
const PREFIX: &str = "mr_";
/// Number of random bytes in a secret.
const RANDOM_BYTES: usize = 32;
/// Length of an encoded secret, in characters.
const SECRET_CHARS: usize = PREFIX.len() + (RANDOM_BYTES * 8).div_ceil(6);

/// A newly generated secret. Deliberately implements neither `Debug` nor `Display`.
pub struct Secret(String);

impl Secret {
    /// Generates a secret from 256 bits of system randomness.
    ///
    /// # Errors
    /// Fails if the system random number generator fails.
    pub(crate) fn new() -> Result<Self, &'static str> {
        let mut random = [0; RANDOM_BYTES];
        SystemRandom::new().fill(&mut random).map_err(|_| "the system random number generator failed")?;
        Ok(Self(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random))))
    }

    /// Returns the text that the client sends as its bearer token.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Returns the hash that is stored in place of the secret.
    #[must_use]
    pub(crate) fn hash(&self) -> SecretHash {
        hash(self.0.as_bytes())
    }
}

/// Returns the SHA-256 hash of a secret.
#[must_use]
pub(crate) fn hash(secret: &[u8]) -> SecretHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, secret).as_ref());
    SecretHash(hash)
}

/// Returns true if `secret` has the prefix and length of a Millrace secret.
#[must_use]
pub fn has_millrace_format(secret: &[u8]) -> bool {
    secret.len() == SECRET_CHARS && secret.starts_with(PREFIX.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_unique_and_have_the_millrace_format() {
        let one = Secret::new().expect("random");
        let other = Secret::new().expect("random");
        assert!(one.reveal() != other.reveal() && one.hash() != other.hash());
        assert!(has_millrace_format(one.reveal().as_bytes()), "{}", one.reveal().len());
        assert!(
            !has_millrace_format(b"any") && !has_millrace_format(b"") && !has_millrace_format(&[b'x'; SECRET_CHARS])
        );
    }

    #[test]
    fn the_hash_is_sha_256() {
        let hex: String = hash(b"abc").0.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
