//! The types with which the listener passes an accepted connection to the crate of its protocol.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::unsent_limit::UnsentLimit;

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

/// A [`ClientStream`] whose socket a [`SocketProbe`] can inspect, while the protocol owns the stream.
pub struct SharedStream {
    stream: Rc<RefCell<ClientStream>>,
    unsent_limit: UnsentLimit,
}

/// Inspects the socket of a [`SharedStream`], without keeping it open.
pub struct SocketProbe(Weak<RefCell<ClientStream>>);

/// The state of a socket in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketState {
    Open,
    /// It is open, and has data that the server has not read.
    Unread,
    /// The client has closed or reset its side, possibly after unread data.
    Closed,
}

impl SharedStream {
    /// Returns the stream with its probe.
    #[must_use]
    pub fn new(stream: ClientStream) -> (Self, SocketProbe) {
        let unsent_limit = UnsentLimit::new(stream.socket());
        let stream = Rc::new(RefCell::new(stream));
        let probe = SocketProbe(Rc::downgrade(&stream));
        (Self { stream, unsent_limit }, probe)
    }

    fn record_write(&mut self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = polled {
            self.unsent_limit.record_write(self.stream.borrow().socket(), bytes);
        }
        polled
    }
}

impl SocketProbe {
    /// Returns the state of the socket. It costs one system call.
    pub(super) fn state(&self) -> SocketState {
        let Some(stream) = self.0.upgrade() else { return SocketState::Closed };
        let stream = stream.borrow();
        let mut fds = [PollFd::from_borrowed_fd(stream.socket(), PollFlags::IN | PollFlags::RDHUP)];
        let events = poll(&mut fds, Some(&Timespec::default())).map_or(PollFlags::empty(), |_| fds[0].revents());
        if events.intersects(PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR) {
            SocketState::Closed
        } else if events.contains(PollFlags::IN) {
            SocketState::Unread
        } else {
            SocketState::Open
        }
    }

    /// Returns the state of the stream, in which a TLS `close_notify` counts as a close. If that is
    /// [`SocketState::Open`], the task is woken when it changes. It replaces any other task that waits to read.
    pub(super) fn watch(&self, cx: &mut Context<'_>) -> SocketState {
        let Some(stream) = self.0.upgrade() else { return SocketState::Closed };
        let has_data = stream.borrow_mut().poll_has_data(cx);
        match has_data {
            Poll::Pending => SocketState::Open,
            Poll::Ready(Ok(true)) if self.state() != SocketState::Closed => SocketState::Unread,
            Poll::Ready(Ok(_) | Err(_)) => SocketState::Closed,
        }
    }
}

impl ClientStream {
    /// Polls for input without consuming it. Returns false at the end of the input.
    fn poll_has_data(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        match self {
            Self::Plain(stream) => stream.poll_peek(cx, &mut ReadBuf::new(&mut [0])).map_ok(|len| len > 0),
            Self::Tls(stream) => Pin::new(&mut **stream).poll_fill_buf(cx).map_ok(|data| !data.is_empty()),
        }
    }

    fn socket(&self) -> BorrowedFd<'_> {
        match self {
            Self::Plain(stream) => stream.as_fd(),
            Self::Tls(stream) => stream.get_ref().0.get_ref().as_fd(),
        }
    }
}

/// Evaluates an expression with the stream of either kind.
macro_rules! with_stream {
    ($shared:expr, $stream:ident => $call:expr) => {
        match &mut *$shared.stream.borrow_mut() {
            ClientStream::Plain($stream) => $call,
            ClientStream::Tls($stream) => $call,
        }
    };
}

impl AsyncRead for SharedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        with_stream!(self, stream => Pin::new(stream).poll_read(cx, buf))
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = with_stream!(self, stream => Pin::new(stream).poll_write(cx, buf));
        self.get_mut().record_write(polled)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = with_stream!(self, stream => Pin::new(stream).poll_write_vectored(cx, bufs));
        self.get_mut().record_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        with_stream!(self, stream => stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self, stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_stream!(self, stream => Pin::new(stream).poll_shutdown(cx))
    }
}
