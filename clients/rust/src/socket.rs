//! A TCP socket that counts its bytes, so that a timeout can distinguish a slow link from a silent server.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, lookup_host};

use crate::proto::WorkerHint;

/// The bytes that a connection has carried. The counters wrap around.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) sent_bytes: AtomicUsize,
    pub(crate) received_bytes: AtomicUsize,
}

#[derive(Debug)]
pub(crate) struct CountingSocket {
    stream: TcpStream,
    pub(crate) traffic: Arc<Traffic>,
}

impl CountingSocket {
    pub(crate) async fn connect(host: &str, port: u16, worker: Option<WorkerHint>) -> io::Result<Self> {
        let stream = match worker {
            Some(worker) => connect_to_worker(host, port, worker).await?,
            None => TcpStream::connect((host, port)).await?,
        };
        stream.set_nodelay(true)?;
        // Some sandboxes lack the option. Progress is then only seen later.
        #[cfg(target_os = "linux")]
        drop(socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX));
        Ok(Self { stream, traffic: Arc::default() })
    }
}

impl AsyncRead for CountingSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.traffic.received_bytes.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountingSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data))?;
        self.traffic.sent_bytes.fetch_add(written, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices))?;
        self.traffic.sent_bytes.fetch_add(written, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

async fn connect_to_worker(host: &str, port: u16, worker: WorkerHint) -> io::Result<TcpStream> {
    for address in lookup_host((host, port)).await? {
        if let Ok(socket) = bind_source_port(address, worker)
            && let Ok(stream) = socket.connect(address).await
        {
            return Ok(stream);
        }
    }
    Err(io::ErrorKind::NotConnected.into())
}

/// Lets the system assign ports until one selects `worker`. That respects its range of ports, and its reserved ones.
fn bind_source_port(remote: SocketAddr, worker: WorkerHint) -> io::Result<TcpSocket> {
    let any: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    for _ in 0..PORT_TRIES_PER_WORKER * worker.workers_count {
        let socket = if remote.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind(SocketAddr::new(any, 0))?;
        let port = u32::from(socket.local_addr()?.port());
        if port % 2 == 1 && port / 2 % worker.workers_count == worker.worker {
            return Ok(socket);
        }
    }
    Err(io::ErrorKind::AddrNotAvailable.into())
}

const PORT_TRIES_PER_WORKER: u32 = 16;
/// The kernel would otherwise accept megabytes at once, and the count would not show how fast the link carries them.
/// This does not limit the bytes in flight.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 32 << 10;
