//! Write coalescing for HTTP/2 clients that accept only the default frame size.
//!
//! The `h2` crate writes and flushes each DATA frame by itself, so a read reply of 4 MiB takes 256 system calls. This
//! wrapper collects such frames. It skips a flush that directly follows a collected write, and wakes the connection's
//! task instead. `h2` flushes whenever it is polled, so the data leaves as soon as no further frame is ready. See
//! docs/contributors/design/log.md#catch-up-reads.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that coalesces writes once [`Self::enable`] was called.
pub(super) struct CoalescingStream<S> {
    stream: S,
    is_enabled: bool,
    /// Present only while it has unsent bytes.
    buffer: Option<FrameBuffer>,
    /// True if the buffer has grown since the last flush.
    skips_flush: bool,
}

/// Collected writes. It counts towards the thread's [`BUFFERS_MAX`].
struct FrameBuffer {
    bytes: Vec<u8>,
    sent_bytes: usize,
}

impl<S> CoalescingStream<S> {
    pub(super) const fn new(stream: S) -> Self {
        Self { stream, is_enabled: false, buffer: None, skips_flush: false }
    }

    /// Starts to coalesce. From now on, the caller must flush whenever its task is woken.
    pub(super) const fn enable(&mut self) {
        self.is_enabled = true;
    }
}

impl<S: AsyncWrite + Unpin> CoalescingStream<S> {
    /// Tries to add a write to the buffer. If it returns false, the buffer is empty and the caller writes directly.
    fn poll_collect(&mut self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<bool>> {
        let len: usize = bufs.iter().map(|buf| buf.len()).sum();
        if self.buffer.as_ref().is_some_and(|buffer| buffer.bytes.len() + len > BUFFER_BYTES) {
            ready!(self.poll_drain(cx))?;
        }
        if self.is_enabled && self.buffer.is_none() && FULL_FRAME_BYTES.contains(&len) {
            self.buffer = FrameBuffer::allocate();
        }
        let Some(buffer) = &mut self.buffer else { return Poll::Ready(Ok(false)) };
        bufs.iter().for_each(|buf| buffer.bytes.extend_from_slice(buf));
        self.skips_flush = true;
        Poll::Ready(Ok(true))
    }

    /// Sends the buffer, and frees it.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.skips_flush = false;
        while let Some(FrameBuffer { bytes, sent_bytes }) = &mut self.buffer {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &bytes[*sent_bytes..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                more if *sent_bytes + more < bytes.len() => *sent_bytes += more,
                _ => self.buffer = None,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if ready!(self.poll_collect(cx, &[IoSlice::new(buf)]))? {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if ready!(self.poll_collect(cx, bufs))? {
            return Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.skips_flush) {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl FrameBuffer {
    fn allocate() -> Option<Self> {
        (BUFFERS_COUNT.get() < BUFFERS_MAX).then(|| {
            BUFFERS_COUNT.set(BUFFERS_COUNT.get() + 1);
            Self { bytes: Vec::with_capacity(BUFFER_BYTES), sent_bytes: 0 }
        })
    }
}

impl Drop for FrameBuffer {
    fn drop(&mut self) {
        BUFFERS_COUNT.set(BUFFERS_COUNT.get() - 1);
    }
}

thread_local! {
    /// A connection never leaves its worker's thread.
    static BUFFERS_COUNT: Cell<usize> = const { Cell::new(0) };
}

/// The sizes of a write that holds one full frame of the default size, with its header and a few control frames.
const FULL_FRAME_BYTES: RangeInclusive<usize> = 16 << 10..=17 << 10;
const BUFFER_BYTES: usize = 129 << 10;
/// The buffers of one worker. While blocked connections hold all of them, the others write each frame by itself.
const BUFFERS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::convert::Infallible;
    use std::future::poll_fn;
    use std::rc::Rc;
    use std::task::Waker;

    use http_body::Body;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::DuplexStream;
    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    /// A socket that records the size of each write.
    struct RecordedSocket(DuplexStream, Rc<RefCell<Vec<usize>>>);

    impl AsyncRead for RecordedSocket {
        fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(cx, buf)
        }
    }

    impl AsyncWrite for RecordedSocket {
        fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(buf)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bufs: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let len = ready!(Pin::new(&mut self.0).poll_write_vectored(cx, bufs))?;
            self.1.borrow_mut().push(len);
            Poll::Ready(Ok(len))
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }

    #[derive(Clone)]
    struct LocalExecutor;

    impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
        fn execute(&self, future: F) {
            spawn_local(future);
        }
    }

    /// Sends a response of 1 MiB through a socket that buffers `socket_bytes`. Returns the server's number of writes.
    async fn download(socket_bytes: usize, window_bytes: u32) -> usize {
        let text: String = (0..1 << 17).map(|number| format!("{number:08}")).collect();
        let (near, far) = tokio::io::duplex(socket_bytes);
        let writes = Rc::default();
        let mut socket = CoalescingStream::new(RecordedSocket(near, Rc::clone(&writes)));
        socket.enable();
        let sent = text.clone();
        let service = service_fn(move |_| std::future::ready(Ok::<_, Infallible>(http::Response::new(sent.clone()))));
        spawn_local(
            hyper::server::conn::http2::Builder::new(LocalExecutor).serve_connection(TokioIo::new(socket), service),
        );
        let mut client = hyper::client::conn::http2::Builder::new(LocalExecutor);
        client.initial_stream_window_size(window_bytes).max_frame_size(16 << 10);
        let (mut sender, connection) = client.handshake(TokioIo::new(far)).await.expect("a handshake");
        spawn_local(connection);
        let request = http::Request::get("http://server/").body(String::new()).expect("a valid request");
        let mut body = sender.send_request(request).await.expect("a response").into_body();
        let mut received = Vec::new();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            received.extend(frame.expect("a frame").into_data().unwrap_or_default());
        }
        assert!(received == text.as_bytes());
        assert_eq!(BUFFERS_COUNT.get(), 0);
        writes.take().len()
    }

    #[tokio::test]
    async fn response_of_64_frames_takes_few_writes() {
        let writes_count = LocalSet::new().run_until(download(4 << 20, 4 << 20)).await;
        assert!(writes_count <= 16, "{writes_count}");
    }

    #[tokio::test]
    async fn response_arrives_through_a_small_socket_buffer_or_window() {
        for (socket_bytes, window_bytes) in [(5000, 4 << 20), (4 << 20, 16 << 10), (5000, 40_000)] {
            LocalSet::new().run_until(download(socket_bytes, window_bytes)).await;
        }
    }

    #[test]
    fn writes_are_direct_while_all_buffers_are_taken() {
        let write_frame = || {
            let mut stream = CoalescingStream::new(Vec::new());
            stream.enable();
            let written = Pin::new(&mut stream).poll_write(&mut Context::from_waker(Waker::noop()), &[0; 16 << 10]);
            assert!(written.is_ready());
            stream
        };
        let mut blocked: Vec<_> = (0..BUFFERS_MAX).map(|_| write_frame()).collect();
        assert_eq!(write_frame().stream.len(), 16 << 10);
        blocked.pop();
        assert_eq!(write_frame().stream.len(), 0, "a closed connection returns its buffer");
    }
}
