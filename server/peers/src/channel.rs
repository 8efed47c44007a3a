//! The transport for peer connections: TCP with mutual TLS 1.3.
//!
//! Both ends present the self-signed certificate from their data directory, and are identified by its fingerprint.
//! Nodes on the same machine use plain text, unless they authenticate anyone. For certificates from the operator's CA,
//! see [`PeerCertificates`].

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use engine::peer_codec::EncodedFrame;
use rustix::net::sockopt;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    AlertDescription, CipherSuite, ClientConfig, ConnectionCommon, DigitallySignedStruct, DistinguishedName, Error,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::address_hints;
use super::frame::{self, PEER_TIMEOUT};
use super::identity::{Fingerprint, Identity};
use super::mtls::{ChannelBinding, PeerCertificates, attest, server_name, verify_attestation};
use super::steering::{self, WorkerId};

/// A bidirectional byte stream, with or without TLS.
pub type Channel = Box<dyn Duplex>;

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// See [`Channel`].
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The identity of the side that opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// A plain-text connection from this machine.
    Local,
    /// A TLS client that holds the key with this fingerprint.
    Authenticated(Fingerprint),
    /// A TLS client without a certificate.
    Anonymous,
}

/// Returns whether `address`, a host and a port, is a loopback address.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Opens a plain-text connection.
///
/// # Errors
///
/// If the connection fails.
pub(crate) async fn open_plaintext(address: &str, worker: Option<WorkerId>) -> io::Result<Channel> {
    let mut stream = connect(address, worker).await?;
    stream.write_u8(PLAINTEXT_MARKER).await?;
    Ok(Box::new(stream))
}

/// Opens a TLS connection, authenticating as `me` if given. Returns the fingerprint of the other end's key.
///
/// # Errors
///
/// If the connection or the TLS handshake fails.
pub async fn open(address: &str, me: Option<&Identity>) -> io::Result<(Channel, Fingerprint)> {
    start_tls(connect(address, None).await?, address, me).await
}

/// Performs the TLS handshake with the node whose certificate, if a CA has issued it, must name `address`.
async fn start_tls(stream: TcpStream, address: &str, me: Option<&Identity>) -> io::Result<(Channel, Fingerprint)> {
    let certificates = PeerCertificates::active();
    let config = client_config(me, certificates.as_deref()).map_err(io::Error::other)?;
    let opening = async {
        let mut stream = TlsConnector::from(config).connect(server_name(address), stream).await?;
        let tls_peer = TlsPeer::from_connection(stream.get_ref().1, [CLIENT_LABEL, SERVER_LABEL])?;
        let peer_key = tls_peer.authenticate(&mut stream, certificates.and(me)).await?;
        Ok((stream, peer_key.ok_or_else(|| io::Error::other("the peer presented no certificate"))?))
    };
    let (stream, peer_key) =
        with_handshake_timeout(opening).await.map_err(|error| explain_certificate_error(address, error))?;
    Ok((Box::new(stream), peer_key))
}

/// Opens a TLS connection to the node with the given key.
///
/// If `address` does not lead to the node quickly, its [other addresses](address_hints) are tried in parallel, as in
/// Happy Eyeballs (RFC 8305).
///
/// # Errors
///
/// If the connection fails, or the other end has a different key.
pub async fn open_to(address: &str, key: Fingerprint, me: Option<&Identity>) -> io::Result<Channel> {
    open_to_worker(address, key, me, None).await
}

/// Like [`open_to`], from a source port that selects `worker`.
pub(crate) async fn open_to_worker(
    address: &str,
    key: Fingerprint,
    me: Option<&Identity>,
    worker: Option<WorkerId>,
) -> io::Result<Channel> {
    let Some(hint) = address_hints::get(key) else { return open_via(address, address, key, me, worker).await };
    let advertised = &hint.advertised;
    let by_hint = |route: Option<String>| async move {
        let route = route.filter(|route| route != address).ok_or(io::ErrorKind::NotFound)?;
        tokio::time::sleep(RECORDED_HEAD_START).await;
        open_via(&route, advertised, key, me, worker).await
    };
    let by_recorded = Box::pin(open_via(address, address, key, me, worker));
    let by_advertised = Box::pin(by_hint(Some(advertised.clone())));
    let by_source = Box::pin(by_hint(hint.source_route()));
    first_success(by_recorded, Box::pin(first_success(by_advertised, by_source))).await
}

/// Runs both attempts until one succeeds. If both fail, it returns the error of `first`.
async fn first_success(
    mut first: impl Future<Output = io::Result<Channel>> + Unpin,
    mut second: impl Future<Output = io::Result<Channel>> + Unpin,
) -> io::Result<Channel> {
    tokio::select! {
        opened = &mut first => match opened {
            Ok(stream) => Ok(stream),
            Err(error) => second.await.map_err(|_| error),
        },
        opened = &mut second => match opened {
            Ok(stream) => Ok(stream),
            Err(_) => first.await,
        },
    }
}

/// Connects to `route`, and checks that the other end is the node with this address and key.
async fn open_via(
    route: &str,
    address: &str,
    key: Fingerprint,
    me: Option<&Identity>,
    worker: Option<WorkerId>,
) -> io::Result<Channel> {
    let (stream, peer_key) = start_tls(connect(route, worker).await?, address, me).await?;
    if peer_key != key {
        return Err(io::Error::other(format!(
            "the node at {address} has an unexpected key: it is a different node, or the connection is intercepted"
        )));
    }
    Ok(stream)
}

/// Accepts a connection. Its first byte determines whether it uses TLS or plain text.
///
/// The future is boxed, so that the channel's code is compiled in this crate and not in the unoptimised caller
/// (docs/contributors/design/runtime.md#build-profiles).
///
/// # Errors
///
/// If the caller sends nothing, fails the TLS handshake, or uses plain text where that is not allowed.
pub fn accept(stream: TcpStream, me: &Identity) -> BoxFuture<'_, io::Result<(Channel, Caller)>> {
    Box::pin(identify_caller(stream, me))
}

async fn identify_caller(mut stream: TcpStream, me: &Identity) -> io::Result<(Channel, Caller)> {
    configure_socket(&stream)?;
    let mut first = [0];
    with_handshake_timeout(stream.peek(&mut first)).await?;
    let certificates = PeerCertificates::active();
    if first[0] != TLS_HANDSHAKE {
        let needs_tls = certificates.is_some_and(|certificates| certificates.authority.is_some());
        if needs_tls || stream.read_u8().await? != PLAINTEXT_MARKER || !stream.peer_addr()?.ip().is_loopback() {
            return Err(io::Error::other("the caller does not use TLS"));
        }
        return Ok((Box::new(stream), Caller::Local));
    }
    let config = server_config(me, certificates.as_deref()).map_err(io::Error::other)?;
    let accepting = async {
        let mut stream = TlsAcceptor::from(config).accept(stream).await?;
        let tls_peer = TlsPeer::from_connection(stream.get_ref().1, [SERVER_LABEL, CLIENT_LABEL])?;
        let peer_key = tls_peer.authenticate(&mut stream, certificates.and(Some(me))).await?;
        Ok((stream, peer_key))
    };
    let (stream, peer_key) = with_handshake_timeout(accepting).await?;
    Ok((Box::new(stream), peer_key.map_or(Caller::Anonymous, Caller::Authenticated)))
}

/// The results of the TLS handshake that identify the other end.
struct TlsPeer {
    certificate: Option<Fingerprint>,
    /// The channel bindings of this end and the other end. `None` if the peer's version does not support attestation.
    bindings: Option<(ChannelBinding, ChannelBinding)>,
}

impl TlsPeer {
    fn from_connection<Side>(connection: &ConnectionCommon<Side>, [own, other]: [&[u8]; 2]) -> io::Result<Self> {
        let binding = |end| connection.export_keying_material([0; 32], end, None).map_err(io::Error::other);
        let bindings = (binding(own)?, binding(other)?);
        Ok(Self {
            certificate: connection.peer_certificates().and_then(<[_]>::first).map(Fingerprint::of),
            bindings: (connection.alpn_protocol() == Some(ATTESTATION_ALPN)).then_some(bindings),
        })
    }

    /// Exchanges attestations, and returns the fingerprint of the other end's node key.
    ///
    /// A node that presented a CA-issued certificate instead of its own (`me` is set) attests its end of the
    /// connection. Any other caller sends an empty message.
    async fn authenticate(self, stream: &mut impl Duplex, me: Option<&Identity>) -> io::Result<Option<Fingerprint>> {
        let Some((own, other)) = self.bindings else { return Ok(self.certificate) };
        let head = me.map(|me| attest(me, &own)).transpose()?.unwrap_or_default();
        let sent = frame::write(stream, &EncodedFrame { head, payload: Vec::new() }).await.and(stream.flush().await);
        // Read before reporting a write error: a peer that rejected this end sent its reason before closing.
        let attestation = frame::read(stream, ATTESTATION_BYTES_MAX).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        sent?;
        if attestation.is_empty() {
            return Ok(self.certificate);
        }
        verify_attestation(&attestation, &other)
            .map(Some)
            .ok_or_else(|| io::Error::other("the peer does not hold the key of the node that it claims to be"))
    }
}

/// Turns a certificate error into an actionable message. Returns other errors unchanged.
fn explain_certificate_error(address: &str, error: io::Error) -> io::Error {
    let reason = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(reason)) => format!(
            "the certificate of {address} was rejected ({reason}). Its peer-cert must be currently valid, issued \
             for that address, and signed by a CA in the local peer-ca"
        ),
        Some(Error::AlertReceived(reason)) if *reason != AlertDescription::NoApplicationProtocol => format!(
            "{address} requires a valid certificate signed by a CA in its peer-ca ({reason:?}). Pass one with \
             --peer-cert and --peer-key, and the CA with --peer-ca"
        ),
        Some(_) | None => return error,
    };
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

async fn with_handshake_timeout<T>(future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, future).await?
}

/// Connects to the first address of `address` that accepts. Each attempt has its own timeout, and the DNS look-up is
/// limited only by the resolver's timeouts.
async fn connect(address: &str, worker: Option<WorkerId>) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for resolved in lookup_host(address).await? {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, steering::connect(resolved, worker)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => return configure_socket(&stream).map(|()| stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Sets the socket options: small messages are sent immediately, and an unresponsive peer is detected quickly.
fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let timeout_ms = u32::try_from(PEER_TIMEOUT.as_millis()).expect("the timeout fits in 32 bits");
    sockopt::set_tcp_user_timeout(stream, timeout_ms)?;
    SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PEER_TIMEOUT)?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, 2)?;
    Ok(())
}

/// Returns a provider with a single cipher suite, which is enough because both ends run Millrace.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = crate::tls_provider();
    provider.cipher_suites.retain(|offered| offered.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn client_config(me: Option<&Identity>, certificates: Option<&PeerCertificates>) -> Result<Arc<ClientConfig>, Error> {
    let verifier = match certificates.and_then(|certificates| certificates.authority.as_ref()) {
        Some(authority) => Arc::clone(&authority.server_verifier),
        None => Arc::new(AnyCertificateVerifier(provider())),
    };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match (certificates, me) {
        (Some(certificates), _) => builder.with_client_cert_resolver(certificates.resolver.clone()),
        (None, Some(me)) => builder.with_client_auth_cert(vec![me.certificate.clone()], me.key.clone_key())?,
        (None, None) => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ATTESTATION_ALPN.to_vec()];
    Ok(Arc::new(config))
}

fn server_config(me: &Identity, certificates: Option<&PeerCertificates>) -> Result<Arc<ServerConfig>, Error> {
    let verifier = match certificates.and_then(|certificates| certificates.authority.as_ref()) {
        Some(authority) => Arc::clone(&authority.client_verifier),
        None => Arc::new(AnyCertificateVerifier(provider())),
    };
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier);
    let mut config = match certificates {
        Some(certificates) => builder.with_cert_resolver(certificates.resolver.clone()),
        None => builder.with_single_cert(vec![me.certificate.clone()], me.key.clone_key())?,
    };
    config.alpn_protocols = vec![ATTESTATION_ALPN.to_vec()];
    Ok(Arc::new(config))
}

/// A verifier that accepts any certificate, and checks only that the other end holds its private key.
///
/// Node certificates are self-signed, so the caller must authorize the other end by its fingerprint.
#[derive(Debug)]
struct AnyCertificateVerifier(Arc<CryptoProvider>);

impl AnyCertificateVerifier {
    fn has_key(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }
}

/// The signature methods that the client and server verifiers share. Only TLS 1.3 is supported.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("only TLS 1.3 is supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.has_key(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for AnyCertificateVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for AnyCertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}

/// The first byte of a TLS connection, and the first byte of a plain-text connection.
const TLS_HANDSHAKE: u8 = 0x16;
const PLAINTEXT_MARKER: u8 = b'm';
/// The ALPN protocol that enables attestation. See [`TlsPeer::authenticate`].
const ATTESTATION_ALPN: &[u8] = b"millrace-vouching";
/// The exporter labels for the [`ChannelBinding`] of each end of a connection.
const CLIENT_LABEL: &[u8] = b"EXPORTER-millrace-caller";
const SERVER_LABEL: &[u8] = b"EXPORTER-millrace-called";
/// Maximum size of an attestation, in bytes. A node's certificate has about 350 bytes.
const ATTESTATION_BYTES_MAX: usize = 4 << 10;
/// Limit on unsent bytes in the kernel (`TCP_NOTSENT_LOWAT`). Without it the kernel buffers several MiB, which hides
/// slow connections.
const UNSENT_BYTES_MAX: u32 = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which only a member's recorded address is tried. A hint may be older, or may be the address of a proxy.
const RECORDED_HEAD_START: Duration = Duration::from_millis(250);
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// The fixtures of the peer protocol cannot record a TLS connection, so this test records its parameters.
    #[test]
    fn a_connection_starts_as_in_protocol_13() {
        assert_eq!(PLAINTEXT_MARKER, b'm');
        assert_eq!(ATTESTATION_ALPN, b"millrace-vouching");
        assert_eq!(CLIENT_LABEL, b"EXPORTER-millrace-caller");
        assert_eq!(SERVER_LABEL, b"EXPORTER-millrace-called");
        assert!(provider().cipher_suites.iter().any(|it| it.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256));
    }

    #[tokio::test]
    async fn both_ends_are_identified_by_their_keys() {
        let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let [server, client] = dirs.each_ref().map(|dir| Identity::load_or_create(dir.path()).expect("made"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        for (identity, expected) in
            [(Some(&*client), Caller::Authenticated(client.fingerprint())), (None, Caller::Anonymous)]
        {
            let accepting =
                async { accept(listener.accept().await.expect("a connection").0, &server).await.expect("accepted") };
            let ((mut ours, caller), opened) = tokio::join!(accepting, open(&address, identity));
            let (mut theirs, peer_key) = opened.expect("opened");
            assert_eq!((peer_key, caller), (server.fingerprint(), expected));
            ours.write_all(b"hello").await.expect("written");
            ours.flush().await.expect("sent");
            let mut received = [0; 5];
            theirs.read_exact(&mut received).await.expect("received");
            assert_eq!(&received, b"hello");
        }
        let accepting = async { accept(listener.accept().await.expect("a connection").0, &server).await };
        let (accepted, _clear) = tokio::join!(accepting, open_plaintext(&address, None));
        assert_eq!(accepted.expect("accepted").1, Caller::Local);
        let sending = async { connect(&address, None).await.expect("opened").write_all(b"GET / HTTP/1.1").await };
        let accepting = async { accept(listener.accept().await.expect("a connection").0, &server).await };
        assert!(tokio::join!(accepting, sending).0.is_err(), "neither TLS nor the plain-text marker");
    }
}
