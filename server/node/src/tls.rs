//! TLS for the client port, with certificate files that are reloaded on change or with a self-signed certificate.
//!
//! With TLS enabled, the port accepts no plaintext.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use telemetry::certificates::{
    CertificateContents, CertificateFiles, Certificates, ReloadableCertificates, load_roots, optional_path,
};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{CipherSuite, ServerConfig};

use crate::settings::Settings;

/// The TLS configuration for new client connections.
#[derive(Clone)]
pub struct Tls(Arc<Certificates<ServerConfig>>);

impl Tls {
    /// Loads the certificate files from the settings. Returns `None` if none are configured.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn load(settings: &Settings) -> anyhow::Result<Option<Self>> {
        let ca = optional_path(&settings.tls_client_ca);
        let Some(cert) = optional_path(&settings.tls_cert) else {
            return ca.map_or(Ok(None), |path| load_roots(&path).map(|_| None));
        };
        Self::from_files(CertificateFiles { setting: "tls-cert", cert, key: settings.tls_key.clone(), ca }).map(Some)
    }

    /// Loads the self-signed certificate if `tls-self-signed` is set, and generates it on first use. The data directory
    /// must exist.
    ///
    /// # Errors
    /// Fails if the certificate cannot be generated or read.
    pub fn load_self_signed(settings: &Settings) -> anyhow::Result<Option<Self>> {
        if !settings.tls_self_signed {
            return Ok(None);
        }
        let (cert, key) = ensure_self_signed(settings)?;
        Self::from_files(CertificateFiles {
            setting: "tls-self-signed",
            cert,
            key,
            ca: optional_path(&settings.tls_client_ca),
        })
        .map(Some)
    }

    /// Returns the acceptor for the startup server if `tls-self-signed` is set.
    ///
    /// On the first start there is no data directory to store a certificate in yet, so a temporary one is used.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read or generated.
    pub fn self_signed_for_startup(settings: &Settings) -> anyhow::Result<Option<TlsAcceptor>> {
        if !settings.tls_self_signed {
            return Ok(None);
        }
        let (cert, key) = self_signed_paths(settings);
        let files =
            CertificateFiles { setting: "tls-self-signed", cert, key, ca: optional_path(&settings.tls_client_ca) };
        if files.cert.exists() && files.key.exists() {
            return Ok(Some(Self::from_files(files)?.acceptor()));
        }
        let generated = generate(settings)?;
        let contents = CertificateContents {
            chain: vec![generated.cert.der().clone()],
            key: PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der()).into(),
            roots: files.ca.as_deref().map(load_roots).transpose()?,
        };
        Ok(Some(Arc::new(config(&files, contents)?).into()))
    }

    fn from_files(files: CertificateFiles) -> anyhow::Result<Self> {
        Certificates::read(files, config).map(Self)
    }

    /// Returns an acceptor with the active certificate.
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.0.active())
    }

    /// Returns the path of the certificate that a client must trust.
    pub fn cert_path(&self) -> &Path {
        &self.0.files().cert
    }

    /// Returns the certificates for the certificate watcher.
    pub fn certificates(&self) -> Arc<dyn ReloadableCertificates> {
        self.0.clone()
    }
}

/// Returns ring's cipher suites with AES-128-GCM first. No known attack on it would be stopped by AES-256, and it needs
/// 10 rounds per block instead of 14.
fn provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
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
) -> anyhow::Result<ServerConfig> {
    let provider = Arc::new(provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .context("no TLS version is usable")?;
    let builder = match roots {
        None => builder.with_no_client_auth(),
        Some(roots) => {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
            builder.with_client_cert_verifier(verifier.context("tls-client-ca")?)
        }
    };
    let mut config = builder.with_single_cert(chain, key).with_context(|| files.mismatch_context())?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ignore_client_order = true;
    Ok(config)
}

/// Returns the paths of the self-signed certificate and key. Generates them only if they are missing, so that clients
/// can keep trusting the certificate across restarts.
fn ensure_self_signed(settings: &Settings) -> anyhow::Result<(PathBuf, PathBuf)> {
    let (cert, key) = self_signed_paths(settings);
    if cert.exists() && key.exists() {
        return Ok((cert, key));
    }
    let generated = generate(settings)?;
    for (path, text) in [(&key, generated.signing_key.serialize_pem()), (&cert, generated.cert.pem())] {
        write_private(path, &text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok((cert, key))
}

fn self_signed_paths(settings: &Settings) -> (PathBuf, PathBuf) {
    (settings.data.join("tls-self.crt"), settings.data.join("tls-self.key"))
}

fn generate(settings: &Settings) -> anyhow::Result<rcgen::CertifiedKey<rcgen::KeyPair>> {
    let mut names = ["localhost", "*.localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    let addresses = [Some(*settings.listen), settings.kafka_listen.get()].into_iter().flatten();
    let addresses = addresses.map(|address| address.ip()).filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
    names.extend(addresses.map(|ip| ip.to_string()));
    names.extend(settings.kafka_advertise.0.iter().map(|advertised| advertised.host.clone()));
    rcgen::generate_simple_self_signed(names).context("cannot generate a self-signed certificate")
}

/// Writes and syncs a file that only its owner can read.
fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
