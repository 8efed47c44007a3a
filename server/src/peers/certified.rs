//! Mutual TLS between nodes with certificates from the operator's own CA (ADR 0028).
//!
//! A certificate only decides who may connect. A node's identity is still its own key, with which it signs a channel
//! binding of the connection. Certificates can therefore be renewed without a membership change.
//!
//! The certificates are global to the process, whether it is a server or a command, so that no connection can bypass
//! them.

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::SignatureScheme;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::identity::{Fingerprint, Identity, SERVER_NAME};
use crate::certificates::{Certificates, Contents, Files, Renewed as _, named};

/// This process's peer certificate, and the verifiers for the other end's certificate.
pub(crate) struct Certified {
    own: CertificateDer<'static>,
    pub(super) shown: Arc<SingleCertAndKey>,
    /// `None` without `--peer-ca`, as while certificates are being rolled out to the nodes.
    pub(super) authority: Option<Authority>,
}

/// Verifies the other end's certificate against the CA.
pub(super) struct Authority {
    pub(super) of_servers: Arc<dyn ServerCertVerifier>,
    pub(super) of_clients: Arc<dyn ClientCertVerifier>,
}

/// A channel binding: keying material that only the two ends of one connection know (RFC 8446, section 7.5).
///
/// Each end has its own value.
pub(super) type Binding = [u8; 32];

impl Certified {
    /// Loads and activates the files in `peer-cert`, `peer-key` and `peer-ca`, if they are set.
    ///
    /// Call this once, before the first connection.
    ///
    /// # Errors
    ///
    /// A message for the operator, if a file is missing or other nodes would reject its contents.
    pub(crate) fn load([cert, key, ca]: [&Path; 3]) -> Result<Option<Arc<Certificates<Self>>>, String> {
        let files = match (named(cert), named(key), named(ca)) {
            (None, None, None) => return Ok(None),
            (Some(cert), Some(key), ca) => Files { setting: "peer-cert", cert, key, ca },
            _ => return Err("peer-cert and peer-key must be set together, and peer-ca requires both".to_owned()),
        };
        let certificates = Certificates::read(files, Self::of)?;
        assert!(OF_PROCESS.set(Arc::clone(&certificates)).is_ok(), "peer certificates are loaded only once");
        Ok(Some(certificates))
    }

    /// Requires the certificate, now and after every reload, to be valid for this node's member address.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the current certificate is not valid for `address`.
    pub(crate) fn must_name(address: &str) -> Result<(), String> {
        OWN_ADDRESS.get_or_init(|| address.to_owned());
        OF_PROCESS.get().map_or(Ok(()), |certificates| certificates.read_again())
    }

    /// Returns the active certificates, for use in a new connection.
    pub(crate) fn in_force() -> Option<Arc<Self>> {
        OF_PROCESS.get().map(|certificates| certificates.in_force())
    }

    /// Verifies that the certificate is valid for the host in `address`.
    ///
    /// # Errors
    ///
    /// If it is not. The error lists the names in the certificate.
    pub(crate) fn is_for(&self, address: &str) -> Result<(), Box<dyn Error>> {
        Ok(verify_server_name(&ParsedCertificate::try_from(&self.own)?, &name_in(address))?)
    }

    fn of(files: &Files, Contents { chain, key, roots }: Contents) -> Result<Self, String> {
        let refused = |why: Box<dyn Error>| {
            format!(
                "other nodes would reject the certificate in {}: {why}. It must be currently valid, signed by a \
                 CA in peer-ca, usable for both server and client authentication, and issued for this node's \
                 address",
                files.cert.display()
            )
        };
        let authority = roots.map(|roots| Authority::that_takes(&chain, roots)).transpose().map_err(refused)?;
        let own = chain[0].clone();
        let shown = CertifiedKey::from_der(chain, key, &ring::default_provider()).map_err(|why| files.mismatch(why))?;
        let certified = Self { own, shown: Arc::new(shown.into()), authority };
        OWN_ADDRESS.get().map_or(Ok(()), |address| certified.is_for(address)).map_err(refused)?;
        Ok(certified)
    }
}

impl Authority {
    /// Creates the verifiers, and checks that they accept this process's own `chain`.
    ///
    /// Connections stay open for months, so a bad certificate would otherwise be noticed only after one has failed.
    fn that_takes(chain: &[CertificateDer<'_>], roots: Arc<RootCertStore>) -> Result<Self, Box<dyn Error>> {
        let (provider, now) = (Arc::new(ring::default_provider()), UnixTime::now());
        let (own, between) = chain.split_first().expect("a chain is not empty");
        let algorithms = provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(own)?,
            &roots,
            between,
            now,
            algorithms,
        )?;
        let of_clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        of_clients.verify_client_cert(own, between, now)?;
        Ok(Self { of_servers: WebPkiServerVerifier::builder_with_provider(roots, provider).build()?, of_clients })
    }
}

/// Returns the name for which the certificate of the node at `address` must be valid.
pub(super) fn name_in(address: &str) -> ServerName<'static> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).or_else(|_| SERVER_NAME.try_into()).expect("a name")
}

/// Signs a channel binding with the node's key, to show that this end of the connection belongs to the node.
///
/// The format is `signature_bytes: u8 | signature | node certificate`.
pub(super) fn vouch(me: &Identity, binding: &Binding) -> io::Result<Vec<u8>> {
    let key = ring::sign::any_ecdsa_type(&me.key).map_err(io::Error::other)?;
    let signer = key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]);
    let signer = signer.ok_or_else(|| io::Error::other("node.pem does not contain an ECDSA P-256 key generated by Millrace"))?;
    let signature = signer.sign(binding).map_err(io::Error::other)?;
    Ok([&[u8::try_from(signature.len()).expect("a P-256 signature is shorter than 256 bytes")], &signature[..], &me.certificate].concat())
}

/// Returns the fingerprint of the node that signed `binding`, or `None` if the attestation is invalid or is for another
/// binding.
pub(super) fn voucher(word: &[u8], binding: &Binding) -> Option<Fingerprint> {
    let (signature_bytes, rest) = word.split_first()?;
    let (signature, certificate) = rest.split_at_checked(usize::from(*signature_bytes))?;
    let certificate = CertificateDer::from(certificate);
    let signer = webpki::EndEntityCert::try_from(&certificate).ok()?;
    signer.verify_signature(webpki::ring::ECDSA_P256_SHA256, binding, signature).ok()?;
    Some(Fingerprint::of(&certificate))
}

static OF_PROCESS: OnceLock<Arc<Certificates<Certified>>> = OnceLock::new();
static OWN_ADDRESS: OnceLock<String> = OnceLock::new();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_holds_for_one_connection_and_one_node() {
        let [me, other] =
            [(); 2].map(|()| Identity::of(tempfile::tempdir().expect("a directory").path()).expect("made"));
        let word = vouch(&me, &[1; 32]).expect("signed");
        assert_eq!(voucher(&word, &[1; 32]), Some(me.fingerprint()));
        assert_eq!(voucher(&word, &[2; 32]), None, "a man in the middle has two different bindings");
        let posing = Identity { certificate: other.certificate.clone(), key: me.key.clone_key() };
        assert_eq!(voucher(&vouch(&posing, &[1; 32]).expect("signed"), &[1; 32]), None);
        assert!((0..word.len()).all(|bytes| voucher(&word[..bytes], &[1; 32]).is_none()));
    }
}
