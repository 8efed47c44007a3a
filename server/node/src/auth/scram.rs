//! SCRAM verifiers of access tokens (RFC 5802). A verifier can check a client's proof, but cannot produce one.
//!
//! The salt depends only on the token ID. The challenge for an ID is thus the same on every node, whether or not the
//! token exists. A predictable salt is safe because verifiers are stored only for secrets with 256 random bits.

use std::num::NonZeroU32;

use model::token::ScramVerifier;
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq as _;

/// The PBKDF2 iteration count, which is the lowest that clients accept. Stored verifiers depend on it.
pub const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("not zero");

/// The hash function of a SCRAM mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScramHash {
    /// For SCRAM-SHA-256.
    Sha256,
    /// For SCRAM-SHA-512.
    Sha512,
}

/// Returns the salt for a token ID. Stored verifiers depend on it, so this function must never change.
pub fn salt(id: &str) -> Vec<u8> {
    digest::digest(&digest::SHA256, format!("millrace scram {id}").as_bytes()).as_ref()[..16].to_vec()
}

/// Derives the verifier of a token. This takes milliseconds, so it must not run on a worker's thread.
pub fn derive(id: &str, secret: &[u8]) -> ScramVerifier {
    derive_with_salt(&salt(id), secret)
}

impl ScramHash {
    /// Checks a client's proof over `message` in constant time. Returns the server's signature if the proof is valid.
    pub fn verify(self, verifier: &ScramVerifier, message: &[u8], proof: &[u8]) -> Option<hmac::Tag> {
        let keys: &[u8] = match self {
            Self::Sha256 => &verifier.sha256,
            Self::Sha512 => &verifier.sha512,
        };
        let (stored_key, server_key) = keys.split_at(keys.len() / 2);
        let client_signature = self.sign(stored_key, message);
        let client_key: Vec<u8> = proof.iter().zip(client_signature.as_ref()).map(|(a, b)| a ^ b).collect();
        let is_valid = proof.len() == stored_key.len() && bool::from(self.hash(&client_key).as_ref().ct_eq(stored_key));
        is_valid.then(|| self.sign(server_key, message))
    }

    /// Writes the StoredKey, followed by the ServerKey.
    fn derive_keys(self, salt: &[u8], secret: &[u8], keys: &mut [u8]) {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted = zeroize::Zeroizing::new(vec![0; keys.len() / 2]);
        pbkdf2::derive(algorithm, ITERATIONS, salt, secret, &mut salted);
        let (stored_key, server_key) = keys.split_at_mut(salted.len());
        stored_key.copy_from_slice(self.hash(self.sign(&salted, b"Client Key").as_ref()).as_ref());
        server_key.copy_from_slice(self.sign(&salted, b"Server Key").as_ref());
    }

    fn hmac(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn sign(self, key: &[u8], message: &[u8]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.hmac(), key), message)
    }

    fn hash(self, bytes: &[u8]) -> digest::Digest {
        digest::digest(self.hmac().digest_algorithm(), bytes)
    }
}

fn derive_with_salt(salt: &[u8], secret: &[u8]) -> ScramVerifier {
    let mut verifier = ScramVerifier { sha256: [0; 64], sha512: [0; 128] };
    ScramHash::Sha256.derive_keys(salt, secret, &mut verifier.sha256);
    ScramHash::Sha512.derive_keys(salt, secret, &mut verifier.sha512);
    verifier
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn only_the_proof_in_the_example_of_rfc_7677_is_accepted() {
        let salt = "W22ZaJ0SNY7soEsUEjb6gQ==";
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let verifier = derive_with_salt(&STANDARD.decode(salt).unwrap(), b"pencil");
        let message = format!("n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s={salt},i=4096,c=biws,r={nonce}");
        let verify = |proof: &[u8]| {
            ScramHash::Sha256.verify(&verifier, message.as_bytes(), proof).map(|signature| STANDARD.encode(signature))
        };
        let proof = STANDARD.decode("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=").unwrap();
        assert_eq!(verify(&proof).as_deref(), Some("6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
        for wrong in [&[0; 32][..], &[], &proof[..31], &[&proof[..], &[0]].concat()] {
            assert_eq!(verify(wrong), None);
        }
    }

    #[test]
    fn salt_never_changes() {
        assert_eq!(STANDARD.encode(salt("root")), "1oAHuVzRPoYMc3+KITpCuQ==");
    }
}
