//! The ring backend of `jsonwebtoken`, whose own backends would each add a second cryptography library.
//!
//! It only verifies, and only asymmetric signatures. A public key can therefore never be mistaken for an HMAC secret.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};

/// Makes ring the backend of this process. Later calls have no effect.
pub(super) fn install() {
    static RING: CryptoProvider = CryptoProvider {
        signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
        verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
        key_utils: KeyUtils::new_unimplemented(),
    };
    let _ = RING.install_default();
}

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl RingVerifier {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the library's enum is not exhaustive")]
    fn is_valid(&self, message: &[u8], signed: &[u8]) -> bool {
        let with = |algorithm: &'static dyn VerificationAlgorithm| {
            let key = self.key.try_get_as_bytes();
            key.is_ok_and(|key| UnparsedPublicKey::new(algorithm, key).verify(message, signed).is_ok())
        };
        let with_rsa = |parameters: &'static RsaParameters| match self.key.kind() {
            DecodingKeyKind::SecretOrDer(_) => with(parameters),
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                // Some providers publish the modulus with a sign byte, which ring rejects.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e: e.as_slice() }.verify(parameters, message, signed).is_ok()
            }
        };
        match self.algorithm {
            Algorithm::RS256 => with_rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => with_rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => with_rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => with_rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => with_rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => with_rsa(&signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => with(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => with(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => with(&signature::ED25519),
            _ => false,
        }
    }
}

impl jsonwebtoken::signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), jsonwebtoken::signature::Error> {
        if self.is_valid(message, signed) { Ok(()) } else { Err(jsonwebtoken::signature::Error::new()) }
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
