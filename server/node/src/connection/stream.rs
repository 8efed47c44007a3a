//! The types with which the listener passes an accepted connection to the crate of its protocol.

use std::pin::Pin;

use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// The socket of a client, after the PROXY protocol header and the TLS handshake.
pub enum ClientStream {
    /// A connection without TLS.
    Plain(TcpStream),
    /// A connection with TLS.
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
}

/// The future that serves a connection.
///
/// Rust compiles an `async fn` in the crate that polls it. The box keeps the code of a protocol in its own crate, so
/// that the binary does not compile the handlers of all protocols after every edit.
pub type ConnectionFuture = Pin<Box<dyn Future<Output = ()>>>;
