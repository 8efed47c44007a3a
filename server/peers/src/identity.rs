//! Node identity: a self-signed key pair, created with the data directory and pinned in the cluster map (ADR 0017).
//!
//! There is no certificate authority, and nothing expires.

use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, io};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::atomic_file;

/// A node's self-signed certificate and its private key.
#[derive(Debug)]
pub struct Identity {
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) key: PrivateKeyDer<'static>,
}

/// The SHA-256 hash of a node's certificate, by which other nodes identify it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Fingerprint(pub [u8; 32]);

/// The code that a waiting node prints for its operator only: half of its fingerprint, which authenticates the node,
/// and a secret, which authorizes the join request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoinCode {
    half_fingerprint: [u8; 16],
    secret: [u8; 16],
}

/// The shared secret with which nodes form a cluster or join one (`millrace serve --join`).
#[derive(Clone)]
pub struct JoinSecret(hmac::Key);

impl fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinSecret").finish_non_exhaustive()
    }
}

impl JoinSecret {
    /// Returns the secret with these bytes.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Reads the secret from `file`. Returns `None` if the path is empty.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the file cannot be read or the secret is too short.
    pub fn read(file: &Path) -> anyhow::Result<Option<Self>> {
        if file.as_os_str().is_empty() {
            return Ok(None);
        }
        let setting = || format!("join-secret-file is {}", file.display());
        let secret = std::fs::read(file).with_context(setting)?;
        if secret.trim_ascii().len() < SECRET_BYTES_MIN {
            bail!(
                "{}: the secret must have at least {SECRET_BYTES_MIN} random characters. Generate one with `openssl \
                 rand -hex 32`",
                setting()
            );
        }
        Ok(Some(Self::new(secret.trim_ascii())))
    }

    /// Derives the join code of the node with this fingerprint.
    #[must_use]
    pub fn code(&self, fingerprint: Fingerprint) -> JoinCode {
        JoinCode { half_fingerprint: fingerprint_prefix(fingerprint), secret: self.sign(b"code", fingerprint) }
    }

    /// Derives a public proof that the node with this fingerprint knows the secret. It is useless without the node's
    /// key.
    #[must_use]
    pub fn proof(&self, fingerprint: Fingerprint) -> String {
        URL_SAFE_NO_PAD.encode(self.sign(b"proof", fingerprint))
    }

    /// Returns whether `proof` shows that the node with this fingerprint knows the secret. The comparison takes
    /// constant time.
    #[must_use]
    pub fn verifies(&self, fingerprint: Fingerprint, proof: Option<&str>) -> bool {
        proof.is_some_and(|proof| proof.as_bytes().ct_eq(self.proof(fingerprint).as_bytes()).into())
    }

    fn sign(&self, purpose: &[u8], node: Fingerprint) -> [u8; 16] {
        *hmac::sign(&self.0, &[purpose, &node.0].concat()).as_ref().first_chunk().expect("half of 32 bytes")
    }
}

impl Identity {
    /// Loads the identity from a data directory, and generates it first if there is none.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the key file cannot be created or read.
    pub fn load_or_create(data: &Path) -> anyhow::Result<Arc<Self>> {
        let path = data.join(FILE);
        let failed = || format!("cannot load or create the node key {}", path.display());
        if !path.exists() {
            let generated = rcgen::generate_simple_self_signed(vec![SERVER_NAME.to_owned()]).with_context(failed)?;
            let text = generated.cert.pem() + &generated.signing_key.serialize_pem();
            atomic_file::write_atomically(data, FILE, &text).with_context(failed)?;
        }
        let certificate = CertificateDer::from_pem_file(&path).with_context(failed)?;
        let key = PrivateKeyDer::from_pem_file(&path).with_context(failed)?;
        Ok(Arc::new(Self { certificate, key }))
    }

    /// Deletes the identity in a data directory.
    ///
    /// # Errors
    ///
    /// If the key file cannot be deleted.
    pub fn delete(data: &Path) -> io::Result<()> {
        atomic_file::remove_durably(data, FILE)
    }

    /// Returns the fingerprint of the node's certificate.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.certificate)
    }
}

impl Fingerprint {
    /// Computes the fingerprint of a certificate.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        let hash = digest(&SHA256, certificate);
        Self(hash.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl From<Fingerprint> for String {
    fn from(fingerprint: Fingerprint) -> Self {
        fingerprint.to_string()
    }
}

/// Text that does not encode a [`Fingerprint`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid key fingerprint")]
pub struct InvalidFingerprint(String);

impl TryFrom<String> for Fingerprint {
    type Error = InvalidFingerprint;

    fn try_from(text: String) -> Result<Self, InvalidFingerprint> {
        let bytes = URL_SAFE_NO_PAD.decode(&text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or(InvalidFingerprint(text))
    }
}

impl JoinCode {
    /// Generates a random code for the node with this fingerprint.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn new(fingerprint: Fingerprint) -> io::Result<Self> {
        Ok(Self { half_fingerprint: fingerprint_prefix(fingerprint), secret: random()? })
    }

    /// Returns the code as the operator passes it on the command line.
    ///
    /// A leading `-` would be parsed as a flag, so it is written as `+`, the same digit in standard base64. The peer
    /// protocol uses the [`fmt::Display`] form.
    #[must_use]
    pub fn to_argument(self) -> String {
        let text = self.to_string();
        text.strip_prefix('-').map_or_else(|| text.clone(), |rest| format!("+{rest}"))
    }

    /// Returns whether the code belongs to the node with this fingerprint.
    #[must_use]
    pub fn belongs_to(&self, node: Fingerprint) -> bool {
        self.half_fingerprint == fingerprint_prefix(node)
    }

    /// Returns whether `presented` has this code's secret. The comparison takes constant time.
    #[must_use]
    pub fn matches(&self, presented: &str) -> bool {
        presented.parse::<Self>().is_ok_and(|presented| presented.secret.ct_eq(&self.secret).into())
    }
}

/// Returns cryptographically secure random bytes.
///
/// # Errors
///
/// If the system's random number generator fails.
pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| io::Error::other("the system's random number generator failed"))?;
    Ok(bytes)
}

fn fingerprint_prefix(fingerprint: Fingerprint) -> [u8; 16] {
    fingerprint.0.first_chunk().copied().expect("half of 32 bytes")
}

impl fmt::Display for JoinCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode([self.half_fingerprint, self.secret].concat()))
    }
}

/// Text that does not encode a [`JoinCode`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid join code. Copy the code that the node printed at start-up")]
pub struct InvalidJoinCode(String);

impl FromStr for JoinCode {
    type Err = InvalidJoinCode;

    fn from_str(text: &str) -> Result<Self, InvalidJoinCode> {
        let decoded = URL_SAFE_NO_PAD.decode(text.replace('+', "-"));
        let bytes: Option<[u8; 32]> = decoded.ok().and_then(|bytes| bytes.try_into().ok());
        let bytes = bytes.ok_or_else(|| InvalidJoinCode(text.to_owned()))?;
        let (half_fingerprint, secret) = bytes.split_at(16);
        let half = |half: &[u8]| half.try_into().expect("half of 32 bytes");
        Ok(Self { half_fingerprint: half(half_fingerprint), secret: half(secret) })
    }
}

/// The name in every self-signed node certificate. It is never verified.
pub(crate) const SERVER_NAME: &str = "millrace";
/// Minimum length of a join secret. Proofs are public, so a short secret could be guessed offline.
const SECRET_BYTES_MIN: usize = 32;
const FILE: &str = "node.pem";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_persists_and_join_code_matches_only_its_node() {
        let first_dir = tempfile::tempdir().expect("a directory");
        let second_dir = tempfile::tempdir().expect("a directory");
        let node = Identity::load_or_create(first_dir.path()).expect("made").fingerprint();
        assert_eq!(Identity::load_or_create(first_dir.path()).expect("read").fingerprint(), node);
        let other = Identity::load_or_create(second_dir.path()).expect("made").fingerprint();
        assert_ne!(other, node);
        assert_eq!(Fingerprint::try_from(String::from(node)), Ok(node));

        let code = JoinCode::new(node).expect("randomness");
        assert!(code.belongs_to(node) && !code.belongs_to(other));
        assert!(code.matches(&code.to_string()));
        assert!(!code.matches(&JoinCode::new(node).expect("randomness").to_string()));
        assert!(!code.matches("") && "abc".parse::<JoinCode>().is_err());
    }

    #[test]
    fn a_proof_holds_for_one_secret_and_one_key() {
        let [secret, other] = [b"one", b"two"].map(|text| JoinSecret::new(text));
        let key = Fingerprint([1; 32]);
        let other_key = Fingerprint([2; 32]);
        let proof = secret.proof(key);
        assert!(secret.verifies(key, Some(&proof)) && !secret.verifies(key, None) && !secret.verifies(key, Some("")));
        assert!(!other.verifies(key, Some(&proof)) && !secret.verifies(other_key, Some(&proof)));
    }

    #[test]
    fn no_join_code_looks_like_a_flag() {
        for first_byte in 0..=u8::MAX {
            let code = JoinCode::new(Fingerprint([first_byte; 32])).expect("randomness");
            assert!(!code.to_argument().starts_with('-'));
            assert_eq!((code.to_argument().parse(), code.to_string().parse()), (Ok(code), Ok(code)));
        }
    }
}
