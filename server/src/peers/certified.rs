//! Certificates of the operator's own on connections between nodes (ADR 0028). They say who may connect. Which node that is, its key says as
//! ever, by signing the connection: so they are renewed without a word to the cluster.
//!
//! They are those of the whole process, a server or a command: no connection can be made around them.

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

/// What this end shows, and what it asks of the other.
pub(crate) struct Certified {
    own: CertificateDer<'static>,
    pub(super) shown: Arc<SingleCertAndKey>,
    /// None while not all nodes have certificates.
    pub(super) authority: Option<Authority>,
}

/// Proves certificates of the other end.
pub(super) struct Authority {
    pub(super) of_servers: Arc<dyn ServerCertVerifier>,
    pub(super) of_clients: Arc<dyn ClientCertVerifier>,
}

/// What only the two ends of one connection know, another for each of them (RFC 8446, 7.5).
pub(super) type Binding = [u8; 32];

impl Certified {
    /// Puts in force what `peer-cert`, `peer-key` and `peer-ca` name, if anything. Once, before the first connection.
    ///
    /// # Errors
    /// When a file is missing, or other nodes would refuse what is in it. The text is for the operator.
    pub(crate) fn load([cert, key, ca]: [&Path; 3]) -> Result<Option<Arc<Certificates<Self>>>, String> {
        let files = match (named(cert), named(key), named(ca)) {
            (None, None, None) => return Ok(None),
            (Some(cert), Some(key), ca) => Files { setting: "peer-cert", cert, key, ca },
            _ => return Err("peer-cert and peer-key belong together, and peer-ca needs both".to_owned()),
        };
        let certificates = Certificates::read(files, Self::of)?;
        assert!(OF_PROCESS.set(Arc::clone(&certificates)).is_ok(), "a process has one set of them");
        Ok(Some(certificates))
    }

    /// The others look for this node at an address: from now on its certificate has to be for that.
    ///
    /// # Errors
    /// When it is not. The text is for the operator.
    pub(crate) fn must_name(address: &str) -> Result<(), String> {
        OWN_ADDRESS.get_or_init(|| address.to_owned());
        OF_PROCESS.get().map_or(Ok(()), |certificates| certificates.read_again())
    }

    /// For the next connection.
    pub(crate) fn in_force() -> Option<Arc<Self>> {
        OF_PROCESS.get().map(|certificates| certificates.in_force())
    }

    /// Proves that the certificate names the host of an address.
    ///
    /// # Errors
    /// With what it names instead.
    pub(crate) fn is_for(&self, address: &str) -> Result<(), Box<dyn Error>> {
        Ok(verify_server_name(&ParsedCertificate::try_from(&self.own)?, &name_in(address))?)
    }

    fn of(files: &Files, Contents { chain, key, roots }: Contents) -> Result<Self, String> {
        let refused = |why: Box<dyn Error>| {
            format!(
                "other nodes would refuse the certificate in {}: {why}. It has to be valid now, signed by one in peer-ca, for servers and \
                 clients, and for the address of this node",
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
    /// Links stay open for months: a bad certificate would else be found out when one has broken.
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

/// What the certificate of whoever is at an address has to be for.
pub(super) fn name_in(address: &str) -> ServerName<'static> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).or_else(|_| SERVER_NAME.try_into()).expect("a name")
}

/// A node's word that this end of a connection is its own: `signature_bytes u8 | signature | its certificate`.
pub(super) fn vouch(me: &Identity, binding: &Binding) -> io::Result<Vec<u8>> {
    let key = ring::sign::any_ecdsa_type(&me.key).map_err(io::Error::other)?;
    let signer = key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]);
    let signer = signer.ok_or_else(|| io::Error::other("node.pem has a key that no node has made"))?;
    let signature = signer.sign(binding).map_err(io::Error::other)?;
    Ok([&[u8::try_from(signature.len()).expect("two numbers of 32 bytes")], &signature[..], &me.certificate].concat())
}

/// Whose word that is; `None` when it is nobody's, or was given for something else.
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
        assert_eq!(voucher(&word, &[2; 32]), None, "somebody between has two connections");
        let posing = Identity { certificate: other.certificate.clone(), key: me.key.clone_key() };
        assert_eq!(voucher(&vouch(&posing, &[1; 32]).expect("signed"), &[1; 32]), None);
        assert!((0..word.len()).all(|bytes| voucher(&word[..bytes], &[1; 32]).is_none()));
    }
}
