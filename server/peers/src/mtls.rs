//! Mutual TLS between nodes with certificates from the operator's own CA (docs/contributors/design/peers.md#identity).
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

use anyhow::{Context as _, anyhow, bail};
use telemetry::certificates::{
    CertificateContents, CertificateFiles, Certificates, ReloadableCertificates as _, optional_path,
};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::identity::{Fingerprint, Identity, SERVER_NAME};

/// This process's peer certificate, and the verifiers for the other end's certificate.
pub struct PeerCertificates {
    leaf: CertificateDer<'static>,
    pub(crate) resolver: Arc<SingleCertAndKey>,
    /// `None` without `--peer-ca`, as while certificates are being rolled out to the nodes.
    pub(crate) authority: Option<CaVerifiers>,
}

/// Verifies the other end's certificate against the CA.
pub(crate) struct CaVerifiers {
    pub(crate) server_verifier: Arc<dyn ServerCertVerifier>,
    pub(crate) client_verifier: Arc<dyn ClientCertVerifier>,
}

/// A channel binding: keying material that only the two ends of one connection know (RFC 8446, section 7.5).
///
/// Each end has its own value.
pub(crate) type ChannelBinding = [u8; 32];

impl PeerCertificates {
    /// Loads and activates the files in `peer-cert`, `peer-key` and `peer-ca`, if they are set.
    ///
    /// Call this once, before the first connection.
    ///
    /// # Errors
    ///
    /// A message for the operator, if a file is missing or other nodes would reject its contents.
    pub fn load([cert, key, ca]: [&Path; 3]) -> anyhow::Result<Option<Arc<Certificates<Self>>>> {
        let files = match (optional_path(cert), optional_path(key), optional_path(ca)) {
            (None, None, None) => return Ok(None),
            (Some(cert), Some(key), ca) => CertificateFiles { setting: "peer-cert".to_owned(), cert, key, ca },
            _ => bail!("peer-cert and peer-key must be set together, and peer-ca requires both"),
        };
        let certificates = Certificates::read(files, Self::from_contents)?;
        assert!(PROCESS_CERTIFICATES.set(Arc::clone(&certificates)).is_ok(), "peer certificates are loaded only once");
        Ok(Some(certificates))
    }

    /// Requires the certificate, now and after every reload, to be valid for this node's member address.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the current certificate is not valid for `address`.
    pub fn require_valid_for(address: &str) -> anyhow::Result<()> {
        OWN_ADDRESS.get_or_init(|| address.to_owned());
        PROCESS_CERTIFICATES.get().map_or(Ok(()), |certificates| certificates.try_reload())
    }

    /// Returns the active certificates, for use in a new connection.
    pub fn active() -> Option<Arc<Self>> {
        PROCESS_CERTIFICATES.get().map(|certificates| certificates.active())
    }

    /// Verifies that the certificate is valid for the host in `address`.
    ///
    /// # Errors
    ///
    /// If it is not. The error lists the names in the certificate.
    pub fn verify_address(&self, address: &str) -> Result<(), Box<dyn Error>> {
        Ok(verify_server_name(&ParsedCertificate::try_from(&self.leaf)?, &server_name(address))?)
    }

    fn from_contents(
        files: &CertificateFiles,
        CertificateContents { chain, key, roots }: CertificateContents,
    ) -> anyhow::Result<Self> {
        let rejected = |error: Box<dyn Error>| {
            anyhow!(
                "other nodes would reject the certificate in {}: {error}. It must be currently valid, signed by a \
                 CA in peer-ca, usable for both server and client authentication, and issued for this node's \
                 address",
                files.cert.display()
            )
        };
        let authority = roots.map(|roots| CaVerifiers::new_checked(&chain, roots)).transpose().map_err(rejected)?;
        let leaf = chain[0].clone();
        let certified_key =
            CertifiedKey::from_der(chain, key, &crate::tls_provider()).with_context(|| files.mismatch_context())?;
        let peer_certificates = Self { leaf, resolver: Arc::new(certified_key.into()), authority };
        OWN_ADDRESS.get().map_or(Ok(()), |address| peer_certificates.verify_address(address)).map_err(rejected)?;
        Ok(peer_certificates)
    }
}

impl CaVerifiers {
    /// Creates the verifiers, and checks that they accept this process's own `chain`.
    ///
    /// Connections stay open for months, so a bad certificate would otherwise be noticed only after one has failed.
    fn new_checked(chain: &[CertificateDer<'_>], roots: Arc<RootCertStore>) -> Result<Self, Box<dyn Error>> {
        let provider = Arc::new(crate::tls_provider());
        let now = UnixTime::now();
        let (leaf, intermediates) = chain.split_first().expect("a chain is not empty");
        let algorithms = provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(leaf)?,
            &roots,
            intermediates,
            now,
            algorithms,
        )?;
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        client_verifier.verify_client_cert(leaf, intermediates, now)?;
        Ok(Self {
            server_verifier: WebPkiServerVerifier::builder_with_provider(roots, provider).build()?,
            client_verifier,
        })
    }
}

/// Returns the name for which the certificate of the node at `address` must be valid.
pub(crate) fn server_name(address: &str) -> ServerName<'static> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).or_else(|_| SERVER_NAME.try_into()).expect("a name")
}

/// Signs a channel binding with the node's key, to show that this end of the connection belongs to the node.
///
/// The format is `signature_bytes: u8 | signature | node certificate`.
pub(crate) fn attest(me: &Identity, binding: &ChannelBinding) -> io::Result<Vec<u8>> {
    let signer = me
        .signer()
        .ok_or_else(|| io::Error::other("node.pem does not contain an ECDSA P-256 key generated by Millrace"))?;
    let signature = signer.sign(binding).map_err(io::Error::other)?;
    Ok([
        &[u8::try_from(signature.len()).expect("a P-256 signature is shorter than 256 bytes")],
        &signature[..],
        &me.certificate,
    ]
    .concat())
}

/// Returns the fingerprint of the node that signed `binding`, or `None` if the attestation is invalid or is for another
/// binding.
pub(crate) fn verify_attestation(attestation: &[u8], binding: &ChannelBinding) -> Option<Fingerprint> {
    let (signature_bytes, rest) = attestation.split_first()?;
    let (signature, certificate) = rest.split_at_checked(usize::from(*signature_bytes))?;
    let certificate = CertificateDer::from(certificate);
    let signer = webpki::EndEntityCert::try_from(&certificate).ok()?;
    signer.verify_signature(webpki::ring::ECDSA_P256_SHA256, binding, signature).ok()?;
    Some(Fingerprint::of(&certificate))
}

static PROCESS_CERTIFICATES: OnceLock<Arc<Certificates<PeerCertificates>>> = OnceLock::new();
static OWN_ADDRESS: OnceLock<String> = OnceLock::new();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attestation_is_bound_to_one_connection_and_one_node() {
        let [me, other] =
            [(); 2].map(|()| Identity::load_or_create(tempfile::tempdir().expect("a directory").path()).expect("made"));
        let attestation = attest(&me, &[1; 32]).expect("signed");
        assert_eq!(verify_attestation(&attestation, &[1; 32]), Some(me.fingerprint()));
        assert_eq!(verify_attestation(&attestation, &[2; 32]), None, "a man in the middle has two different bindings");
        let impostor = Identity { certificate: other.certificate.clone(), key: me.key.clone_key() };
        assert_eq!(verify_attestation(&attest(&impostor, &[1; 32]).expect("signed"), &[1; 32]), None);
        assert!((0..attestation.len()).all(|bytes| verify_attestation(&attestation[..bytes], &[1; 32]).is_none()));
    }
}
