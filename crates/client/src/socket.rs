//! A TCP socket with optional TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::endpoint::{Endpoint, HttpVersion};
use crate::error::{ClientError, Result};

/// A connected socket.
#[derive(Debug)]
pub enum Socket {
    /// A connection without TLS.
    Plain(TcpStream),
    /// A connection that has completed the TLS handshake.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Socket {
    /// Connects, and performs the TLS handshake if the endpoint uses TLS.
    pub(crate) async fn open(endpoint: &Endpoint, version: HttpVersion) -> Result<Self> {
        Self::connect(endpoint, version).await.map_err(|cause| ClientError::Connect { url: endpoint.url(), cause })
    }

    /// Connects to `host` with the TLS settings of `endpoint`, for a protocol other than HTTP.
    ///
    /// # Errors
    ///
    /// Fails if the host cannot be resolved or reached, or if the TLS handshake fails.
    pub async fn open_at(endpoint: &Endpoint, host: &str, port: u16) -> io::Result<Self> {
        let socket = TcpStream::connect((host, port)).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = &endpoint.tls else { return Ok(Self::Plain(socket)) };
        let mut config = ClientConfig::clone(&tls.http1);
        config.alpn_protocols.clear();
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
        Ok(Self::Tls(Box::new(stream)))
    }

    async fn connect(endpoint: &Endpoint, version: HttpVersion) -> io::Result<Self> {
        let socket = TcpStream::connect(endpoint.addresses()).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = &endpoint.tls else { return Ok(Self::Plain(socket)) };
        let config = match version {
            HttpVersion::Http1 => &tls.http1,
            HttpVersion::Http2 => &tls.http2,
        };
        let stream = TlsConnector::from(Arc::clone(config)).connect(tls.name.clone(), socket).await?;
        Ok(Self::Tls(Box::new(stream)))
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            Self::Tls(socket) => Pin::new(socket).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match &mut *self {
            Self::Plain(socket) => Pin::new(socket).poll_write(cx, buf),
            Self::Tls(socket) => Pin::new(socket).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut *self {
            Self::Plain(socket) => Pin::new(socket).poll_write_vectored(cx, bufs),
            Self::Tls(socket) => Pin::new(socket).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(socket) => socket.is_write_vectored(),
            Self::Tls(socket) => socket.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Self::Tls(socket) => Pin::new(socket).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Self::Tls(socket) => Pin::new(socket).poll_shutdown(cx),
        }
    }
}
