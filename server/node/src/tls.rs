//! TLS for clients, with certificate files that are reloaded on change or with a self-signed certificate.
//!
//! With TLS enabled, a port accepts no plaintext. When an authority leaves `tls-client-ca`, the certificates of the
//! open connections are verified again.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use telemetry::certificates::{
    CertificateContents, CertificateFiles, Certificates, ReloadableCertificates, load_roots,
};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{CipherSuite, RootCertStore, ServerConfig};

use crate::offload::{JobQueue, offload};
use crate::settings::Settings;
use crate::settings::ports::TlsSettings;

/// The TLS configuration for new client connections.
#[derive(Clone)]
pub struct Tls(Arc<Certificates<TlsConfig>>);

/// The configuration with which one connection performs its handshake.
pub struct TlsHandshake {
    /// Performs the handshake.
    pub acceptor: TlsAcceptor,
    /// `None` unless the port requires client certificates.
    pub client_trust: Option<ClientTrust>,
}

/// The authorities that have admitted a client's certificate.
pub struct ClientTrust {
    tls: Tls,
    authorities: ClientAuthorities,
    reloaded: watch::Receiver<()>,
}

/// One version of a port's certificate files.
struct TlsConfig {
    server: Arc<ServerConfig>,
    client_authorities: Option<ClientAuthorities>,
    /// Sends nothing. A reload drops it, which wakes the receivers.
    reloaded: watch::Sender<()>,
}

/// The contents of `tls-client-ca`.
#[derive(Clone)]
struct ClientAuthorities {
    roots: Arc<RootCertStore>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// The TLS configurations of all ports. Ports with the same files share one.
pub struct TlsSet(Vec<Tls>);

impl TlsSet {
    /// Loads the certificate files of all ports, except for a self-signed certificate.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn load(settings: &Settings) -> anyhow::Result<Self> {
        let mut set = Self(Vec::new());
        for tls in settings.ports().into_iter().filter_map(|port| port.tls) {
            if tls.is_self_signed {
                tls.files.ca.as_deref().map(load_roots).transpose()?;
            } else {
                set.insert(tls.files)?;
            }
        }
        Ok(set)
    }

    /// Adds the self-signed certificate if `tls-self-signed` is set, and generates it on first use. The data directory
    /// must exist.
    ///
    /// # Errors
    /// Fails if the certificate cannot be generated or read.
    pub fn load_self_signed(&mut self, settings: &Settings) -> anyhow::Result<()> {
        for tls in settings.ports().into_iter().filter_map(|port| port.tls).filter(|tls| tls.is_self_signed) {
            ensure_self_signed(&tls.files, settings)?;
            self.insert(tls.files)?;
        }
        Ok(())
    }

    /// Returns the configuration of a port.
    ///
    /// # Panics
    /// If the port has a self-signed certificate that is not loaded yet.
    pub fn get(&self, tls: &TlsSettings) -> &Tls {
        self.find(&tls.files).expect("the certificates of every port are loaded")
    }

    /// Returns the acceptor of a port for the startup server.
    ///
    /// On the first start there is no data directory to store a self-signed certificate in yet, so a temporary one is
    /// used.
    ///
    /// # Errors
    /// Fails if a self-signed certificate cannot be read or generated.
    pub fn startup_acceptor(&self, tls: &TlsSettings, settings: &Settings) -> anyhow::Result<TlsAcceptor> {
        let files = &tls.files;
        if !tls.is_self_signed {
            return Ok(self.get(tls).handshake().acceptor);
        }
        if files.cert.exists() && files.key.exists() {
            return Ok(Tls(Certificates::read(files.clone(), config)?).handshake().acceptor);
        }
        let generated = generate(settings)?;
        let contents = CertificateContents {
            chain: vec![generated.cert.der().clone()],
            key: PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der()).into(),
            roots: files.ca.as_deref().map(load_roots).transpose()?,
        };
        Ok(config(files, contents)?.server.into())
    }

    /// Returns the certificates for the certificate watcher.
    pub fn certificates(&self) -> Vec<Arc<dyn ReloadableCertificates>> {
        self.0.iter().map(|tls| Arc::clone(&tls.0) as Arc<dyn ReloadableCertificates>).collect()
    }

    fn insert(&mut self, files: CertificateFiles) -> anyhow::Result<()> {
        if self.find(&files).is_none() {
            self.0.push(Tls(Certificates::read(files, config)?));
        }
        Ok(())
    }

    fn find(&self, wanted: &CertificateFiles) -> Option<&Tls> {
        self.0.iter().find(|tls| {
            let files = tls.0.files();
            files.cert == wanted.cert && files.key == wanted.key && files.ca == wanted.ca
        })
    }
}

impl Tls {
    /// Returns the active configuration, for a new connection.
    #[must_use]
    pub fn handshake(&self) -> TlsHandshake {
        let active = self.0.active();
        let trust = |authorities| ClientTrust { tls: self.clone(), authorities, reloaded: active.reloaded.subscribe() };
        TlsHandshake {
            acceptor: Arc::clone(&active.server).into(),
            client_trust: active.client_authorities.clone().map(trust),
        }
    }
}

impl ClientTrust {
    /// Completes once `tls-client-ca` no longer admits the client that has presented `chain`.
    pub async fn wait_until_withdrawn(mut self, chain: Arc<[CertificateDer<'static>]>) {
        loop {
            let _ = self.reloaded.changed().await;
            let Some(next) = self.tls.handshake().client_trust else { return };
            if !next.authorities.includes(&self.authorities) && !next.authorities.admits(Arc::clone(&chain)).await {
                return;
            }
            self = next;
        }
    }
}

impl ClientAuthorities {
    fn new(roots: Arc<RootCertStore>, provider: Arc<CryptoProvider>) -> anyhow::Result<Self> {
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider).build();
        Ok(Self { roots, verifier: verifier.context("tls-client-ca")? })
    }

    fn includes(&self, other: &Self) -> bool {
        other.roots.roots.iter().all(|root| self.roots.roots.contains(root))
    }

    /// Verifies a chain on a helper thread, because all connections of a worker do that at the same time.
    async fn admits(&self, chain: Arc<[CertificateDer<'static>]>) -> bool {
        let verifier = Arc::clone(&self.verifier);
        offload(JobQueue::Certificates, move || {
            let Some((leaf, intermediates)) = chain.split_first() else { return false };
            verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok()
        })
        .await
    }
}

/// Returns ring's cipher suites with AES-128-GCM first. No known attack on it would be stopped by AES-256, and it needs
/// 10 rounds per block instead of 14.
fn provider() -> CryptoProvider {
    let mut provider = peers::tls_provider();
    let is_fast = |suite: CipherSuite| {
        matches!(
            suite,
            CipherSuite::TLS13_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
        )
    };
    // The sort is stable, so TLS 1.3 suites stay ahead of their TLS 1.2 equivalents.
    provider.cipher_suites.sort_by_key(|offered| !is_fast(offered.suite()));
    provider
}

fn config(
    files: &CertificateFiles,
    CertificateContents { chain, key, roots }: CertificateContents,
) -> anyhow::Result<TlsConfig> {
    let provider = Arc::new(provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .context("no TLS version is usable")?;
    let client_authorities = roots.map(|roots| ClientAuthorities::new(roots, provider)).transpose()?;
    let builder = match &client_authorities {
        None => builder.with_no_client_auth(),
        Some(authorities) => builder.with_client_cert_verifier(Arc::clone(&authorities.verifier)),
    };
    let mut config = builder.with_single_cert(chain, key).with_context(|| files.mismatch_context())?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ignore_client_order = true;
    Ok(TlsConfig { server: Arc::new(config), client_authorities, reloaded: watch::Sender::new(()) })
}

/// Generates the self-signed certificate and its key, but only if they are missing, so that clients can keep trusting
/// the certificate across restarts.
fn ensure_self_signed(files: &CertificateFiles, settings: &Settings) -> anyhow::Result<()> {
    let CertificateFiles { cert, key, .. } = files;
    if cert.exists() && key.exists() {
        return Ok(());
    }
    let generated = generate(settings)?;
    for (path, text) in [(key, generated.signing_key.serialize_pem()), (cert, generated.cert.pem())] {
        write_private(path, &text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn generate(settings: &Settings) -> anyhow::Result<rcgen::CertifiedKey<rcgen::KeyPair>> {
    let mut names = ["localhost", "*.localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    let addresses = settings.ports().into_iter().map(|port| port.address.ip());
    names.extend(addresses.filter(|ip| !ip.is_unspecified() && !ip.is_loopback()).map(|ip| ip.to_string()));
    names.extend(settings.all_kafka_listeners().into_iter().filter_map(|listener| Some(listener.advertise.0?.host)));
    names.extend(settings.advertise.host().map(str::to_owned));
    peers::identity::self_signed(names).context("cannot generate a self-signed certificate")
}

/// Writes and syncs a file that only its owner can read.
fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
