//! The key of a node, by which the others know it: made with its data directory, and recorded with the cluster (ADR 0017). Nobody signs for
//! anybody else, and nothing expires.

use std::fmt;
use std::io;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::whole_file;

/// A node's certificate, which it has signed itself, and the key to it.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) key: PrivateKeyDer<'static>,
}

/// What others know of it: the SHA-256 of the certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Fingerprint([u8; 32]);

/// What a node that waits for its cluster says to its operator, and to nobody else: how to know it, and a secret that it can be asked with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct JoinCode {
    half_fingerprint: [u8; 16],
    secret: [u8; 16],
}

/// What nodes have in common that find together by themselves (`millrace serve --join`).
#[derive(Clone)]
pub(crate) struct JoinSecret(hmac::Key);

impl JoinSecret {
    /// That in a file, if one is named.
    ///
    /// # Errors
    /// When it cannot be read, or could be guessed. The text is for the operator.
    pub(crate) fn read(file: &Path) -> Result<Option<Self>, String> {
        if file.as_os_str().is_empty() {
            return Ok(None);
        }
        let refused = |why: &dyn fmt::Display| format!("join-secret-file is {}: {why}", file.display());
        let secret = std::fs::read(file).map_err(|error| refused(&error))?;
        if secret.trim_ascii().len() < SECRET_BYTES_MIN {
            return Err(refused(&format!(
                "it needs {SECRET_BYTES_MIN} random characters at least, as `openssl rand -hex 32` makes them"
            )));
        }
        Ok(Some(Self(hmac::Key::new(hmac::HMAC_SHA256, secret.trim_ascii()))))
    }

    /// The code of the node with this key.
    #[must_use]
    pub(crate) fn code(&self, of: Fingerprint) -> JoinCode {
        JoinCode { half_fingerprint: half(of), secret: self.sign(b"code", of) }
    }

    /// What that node may show to anybody. It is of no use to who lacks its key.
    #[must_use]
    pub(crate) fn proof(&self, of: Fingerprint) -> String {
        URL_SAFE_NO_PAD.encode(self.sign(b"proof", of))
    }

    fn sign(&self, purpose: &[u8], node: Fingerprint) -> [u8; 16] {
        *hmac::sign(&self.0, &[purpose, &node.0].concat()).as_ref().first_chunk().expect("half of 32 bytes")
    }
}

impl Identity {
    /// That of a data directory; made when there is none.
    ///
    /// # Errors
    /// When it cannot be made, or read. The text is for the operator.
    pub(crate) fn of(data: &Path) -> Result<Arc<Self>, String> {
        let path = data.join(FILE);
        let failed = |what: &dyn fmt::Display| format!("{}: {what}", path.display());
        if !path.exists() {
            let made =
                rcgen::generate_simple_self_signed(vec![SERVER_NAME.to_owned()]).map_err(|error| failed(&error))?;
            let text = made.cert.pem() + &made.signing_key.serialize_pem();
            whole_file::put(data, FILE, &text).map_err(|error| failed(&error))?;
        }
        let certificate = CertificateDer::from_pem_file(&path).map_err(|error| failed(&error))?;
        let key = PrivateKeyDer::from_pem_file(&path).map_err(|error| failed(&error))?;
        Ok(Arc::new(Self { certificate, key }))
    }

    /// What others know it by.
    #[must_use]
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.certificate)
    }
}

impl Fingerprint {
    /// That of a certificate.
    #[must_use]
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Self {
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

impl TryFrom<String> for Fingerprint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let bytes = URL_SAFE_NO_PAD.decode(&text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| format!("`{text}` is no fingerprint"))
    }
}

impl JoinCode {
    /// A new one for this node.
    ///
    /// # Errors
    /// When the system has no randomness.
    pub(crate) fn new(of: Fingerprint) -> io::Result<Self> {
        Ok(Self { half_fingerprint: half(of), secret: random()? })
    }

    /// Returns the code as the operator passes it on the command line.
    ///
    /// A leading `-` would be parsed as a flag, so it is written as `+`, the same digit in standard base64. The peer
    /// protocol uses the [`fmt::Display`] form, which version 0.2.0 can parse.
    #[must_use]
    pub(crate) fn to_argument(self) -> String {
        let text = self.to_string();
        text.strip_prefix('-').map_or_else(|| text.clone(), |rest| format!("+{rest}"))
    }

    /// Whether it was said by the node with this key.
    #[must_use]
    pub(crate) fn is_of(&self, node: Fingerprint) -> bool {
        self.half_fingerprint == half(node)
    }

    /// Whether somebody knows it. Takes the same time whatever was said.
    #[must_use]
    pub(crate) fn is(&self, said: &str) -> bool {
        said.parse::<Self>().is_ok_and(|said| said.secret.ct_eq(&self.secret).into())
    }
}

/// Bytes that nobody can guess.
///
/// # Errors
/// When the system has none.
pub(crate) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("the system has no randomness"))?;
    Ok(bytes)
}

fn half(fingerprint: Fingerprint) -> [u8; 16] {
    fingerprint.0.first_chunk().copied().expect("half of 32 bytes")
}

impl fmt::Display for JoinCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode([self.half_fingerprint, self.secret].concat()))
    }
}

impl FromStr for JoinCode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let decoded = URL_SAFE_NO_PAD.decode(text.replace('+', "-"));
        let bytes: Option<[u8; 32]> = decoded.ok().and_then(|bytes| bytes.try_into().ok());
        let bytes = bytes
            .ok_or_else(|| format!("`{text}` is not the code that a node shows while it waits for its cluster"))?;
        let (half_fingerprint, secret) = bytes.split_at(16);
        let half = |half: &[u8]| half.try_into().expect("half of 32 bytes");
        Ok(Self { half_fingerprint: half(half_fingerprint), secret: half(secret) })
    }
}

/// In all certificates: nobody looks at names.
pub(crate) const SERVER_NAME: &str = "millrace";
/// Anybody can try guesses against a proof.
const SECRET_BYTES_MIN: usize = 32;
const FILE: &str = "node.pem";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_its_identity_and_a_code_knows_its_node() {
        let (here, there) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
        let node = Identity::of(here.path()).expect("made").fingerprint();
        assert_eq!(Identity::of(here.path()).expect("read").fingerprint(), node);
        let other = Identity::of(there.path()).expect("made").fingerprint();
        assert_ne!(other, node);
        assert_eq!(Fingerprint::try_from(String::from(node)), Ok(node));

        let code = JoinCode::new(node).expect("randomness");
        assert!(code.is_of(node) && !code.is_of(other));
        assert!(code.is(&code.to_string()));
        assert!(!code.is(&JoinCode::new(node).expect("randomness").to_string()));
        assert!(!code.is("") && "abc".parse::<JoinCode>().is_err());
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
