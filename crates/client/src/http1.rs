//! A minimal HTTP/1.1 client: one request at a time on a keep-alive connection, or one session with chunked bodies.

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::endpoint::{Endpoint, HttpVersion};
use crate::error::{ClientError, Result};
use crate::socket::Socket;
use crate::target::{ENCRYPTION_KEY_HEADER, Target};

/// The parsed status line and headers of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ResponseHead {
    status: u16,
    /// Size of the head in bytes, including the blank line.
    head_bytes: usize,
    body: BodyLength,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyLength {
    Exactly(usize),
    Chunked,
}

impl ResponseHead {
    /// Parses a response head. Returns `None` if more bytes are needed.
    fn parse(bytes: &[u8]) -> Result<Option<Self>> {
        if !bytes.starts_with(&b"HTTP/"[..bytes.len().min(5)]) {
            return Err(ClientError::InvalidResponse("the server does not use HTTP on this port"));
        }
        let Some(end) = bytes.windows(4).position(|w| w == b"\r\n\r\n") else {
            let too_long = bytes.len() > HEAD_BYTES_MAX;
            return if too_long {
                Err(ClientError::InvalidResponse("the response head is too long"))
            } else {
                Ok(None)
            };
        };
        let mut lines = bytes[..end].split(|b| *b == b'\n').map(<[u8]>::trim_ascii);
        let status =
            lines.next().and_then(parse_status).ok_or(ClientError::InvalidResponse("no HTTP/1.1 status line"))?;
        let mut body = BodyLength::Exactly(0);
        for line in lines {
            let Some(colon) = line.iter().position(|b| *b == b':') else { continue };
            let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
            if name.eq_ignore_ascii_case(b"content-length") {
                let length = str::from_utf8(value).ok().and_then(|v| v.parse().ok());
                let length = length.ok_or(ClientError::InvalidResponse("malformed content-length"))?;
                body = BodyLength::Exactly(check_body_bytes(length)?);
            } else if name.eq_ignore_ascii_case(b"transfer-encoding") && value.eq_ignore_ascii_case(b"chunked") {
                body = BodyLength::Chunked;
            }
        }
        Ok(Some(Self { status, head_bytes: end + 4, body }))
    }
}

/// Parses the status code from a line such as `HTTP/1.1 200 OK`.
fn parse_status(line: &[u8]) -> Option<u16> {
    let rest = line.strip_prefix(b"HTTP/1.1 ")?;
    str::from_utf8(rest.get(..3)?).ok()?.parse().ok()
}

fn check_body_bytes(bytes: usize) -> Result<usize> {
    if bytes <= BODY_BYTES_MAX { Ok(bytes) } else { Err(ClientError::InvalidResponse("the body exceeds 256 MiB")) }
}

/// Decodes `transfer-encoding: chunked`.
#[derive(Debug, Default)]
struct Dechunker {
    /// Remaining bytes of the current chunk, including the trailing CRLF.
    left: usize,
    is_at_end: bool,
}

impl Dechunker {
    /// Removes the next piece of the body from `raw`. Returns `None` if more bytes are needed or the body has ended.
    fn next_piece(&mut self, raw: &mut BytesMut) -> Result<Option<Bytes>> {
        while !self.is_at_end {
            if self.left > LINE_END_BYTES && !raw.is_empty() {
                let piece = raw.split_to(raw.len().min(self.left - LINE_END_BYTES)).freeze();
                self.left -= piece.len();
                return Ok(Some(piece));
            }
            if self.left > 0 {
                if raw.len() < self.left || self.left > LINE_END_BYTES {
                    return Ok(None);
                }
                raw.advance(self.left);
                self.left = 0;
            }
            let Some(line_bytes) = raw.iter().position(|b| *b == b'\n') else {
                let is_too_long = raw.len() > HEAD_BYTES_MAX;
                return if is_too_long { Err(ClientError::InvalidResponse("malformed chunk size")) } else { Ok(None) };
            };
            let line = raw.split_to(line_bytes + 1);
            let digits = line[..].split(|b| *b == b';').next().unwrap_or_default().trim_ascii();
            let size = str::from_utf8(digits).ok().and_then(|d| usize::from_str_radix(d, 16).ok());
            match size {
                Some(0) => self.is_at_end = true,
                Some(size) if size <= CHUNK_BYTES_MAX => self.left = size + LINE_END_BYTES,
                Some(_) | None => return Err(ClientError::InvalidResponse("malformed chunk size")),
            }
        }
        Ok(None)
    }
}

/// A keep-alive connection with at most one request in flight.
#[derive(Debug)]
pub struct Connection {
    socket: Socket,
    raw: BytesMut,
}

impl Connection {
    /// Connects to the endpoint.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established. No request has been sent in that case.
    pub async fn open(endpoint: &Endpoint) -> Result<Self> {
        let socket = Socket::open(endpoint, HttpVersion::Http1).await?;
        Ok(Self { socket, raw: BytesMut::with_capacity(4096) })
    }

    /// Sends a complete request and returns the status and body of the response. An error status is not an `Err`.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks or the response is not valid HTTP/1.1. The outcome of the request is then
    /// unknown, and the connection must not be reused.
    pub async fn exchange(&mut self, request: &[u8]) -> Result<(u16, Bytes)> {
        self.socket.write_all(request).await?;
        self.socket.flush().await?;
        let head = read_head(&mut self.socket, &mut self.raw).await?;
        match head.body {
            BodyLength::Exactly(length) => {
                while self.raw.len() < length {
                    fill(&mut self.socket, &mut self.raw).await?;
                }
                Ok((head.status, self.raw.split_to(length).freeze()))
            }
            BodyLength::Chunked => {
                let mut chunks = Dechunker::default();
                let mut body = BytesMut::new();
                loop {
                    while let Some(piece) = chunks.next_piece(&mut self.raw)? {
                        check_body_bytes(body.len() + piece.len())?;
                        body.extend_from_slice(&piece);
                    }
                    if chunks.is_at_end {
                        // Consume the blank line after the last chunk. This client never requests trailers.
                        while self.raw.len() < LINE_END_BYTES {
                            fill(&mut self.socket, &mut self.raw).await?;
                        }
                        self.raw.advance(LINE_END_BYTES);
                        return Ok((head.status, body.freeze()));
                    }
                    fill(&mut self.socket, &mut self.raw).await?;
                }
            }
        }
    }

    /// Sends the request head of a session, and returns both directions once the server has accepted it.
    pub(crate) async fn into_session(mut self, head: &[u8]) -> Result<(WriteHalf<Socket>, SessionBody)> {
        self.socket.write_all(head).await?;
        self.socket.flush().await?;
        let response = read_head(&mut self.socket, &mut self.raw).await?;
        match (response.status, response.body) {
            (200, BodyLength::Chunked) => {}
            (200, BodyLength::Exactly(_)) => {
                return Err(ClientError::InvalidResponse("the session response is not chunked"));
            }
            (status, BodyLength::Exactly(length)) => {
                while self.raw.len() < length {
                    fill(&mut self.socket, &mut self.raw).await?;
                }
                return Err(ClientError::status(status, &self.raw[..length]));
            }
            (status, BodyLength::Chunked) => return Err(ClientError::status(status, b"")),
        }
        let (socket, writer) = tokio::io::split(self.socket);
        Ok((writer, SessionBody { socket, raw: self.raw, chunks: Dechunker::default() }))
    }
}

/// The streaming response body of a session.
#[derive(Debug)]
pub(crate) struct SessionBody {
    socket: ReadHalf<Socket>,
    raw: BytesMut,
    chunks: Dechunker,
}

impl SessionBody {
    /// Returns the next piece of the body, or `None` at the end.
    pub(crate) async fn next_piece(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(piece) = self.chunks.next_piece(&mut self.raw)? {
                return Ok(Some(piece));
            }
            if self.chunks.is_at_end {
                return Ok(None);
            }
            if self.raw.capacity() - self.raw.len() < READ_BYTES / 4 {
                self.raw.reserve(READ_BYTES);
            }
            if self.socket.read_buf(&mut self.raw).await? == 0 {
                return Err(ClientError::Closed);
            }
        }
    }
}

/// Builds the head of a request for `target`'s records. `headers` consists of complete lines.
pub fn request_head(endpoint: &Endpoint, method: &str, target: &Target, query: &str, headers: &str) -> Vec<u8> {
    let (authority, basin, path) = (&endpoint.authority, &target.basin, target.path());
    let token = endpoint.token_line();
    let key = target.encryption_key.as_ref().map(|key| key.line(ENCRYPTION_KEY_HEADER)).unwrap_or_default();
    format!("{method} {path}{query} HTTP/1.1\r\nhost: {authority}\r\ns2-basin: {basin}\r\n{token}{key}{headers}\r\n")
        .into_bytes()
}

async fn read_head(socket: &mut Socket, raw: &mut BytesMut) -> Result<ResponseHead> {
    loop {
        if let Some(head) = ResponseHead::parse(raw)? {
            raw.advance(head.head_bytes);
            return Ok(head);
        }
        fill(socket, raw).await?;
    }
}

async fn fill(socket: &mut Socket, raw: &mut BytesMut) -> Result<()> {
    raw.reserve(1024);
    match socket.read_buf(raw).await? {
        0 => Err(ClientError::Closed),
        _ => Ok(()),
    }
}

const HEAD_BYTES_MAX: usize = 64 << 10;
/// A longer unary response is an error.
const BODY_BYTES_MAX: usize = 256 << 20;
const CHUNK_BYTES_MAX: usize = 64 << 20;
const LINE_END_BYTES: usize = 2;
const READ_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_is_parsed_only_when_complete() {
        let head = b"HTTP/1.1 200 OK\r\nServer: x\r\nContent-Length: 12\r\n\r\n";
        for cut in 0..head.len() {
            assert_eq!(ResponseHead::parse(&head[..cut]).expect("not malformed"), None, "{cut} bytes");
        }
        let parsed = ResponseHead::parse(head).expect("good").expect("whole");
        assert_eq!(parsed, ResponseHead { status: 200, head_bytes: head.len(), body: BodyLength::Exactly(12) });
    }

    #[test]
    fn body_length_is_read_from_the_head() {
        let parse = |text: &str| ResponseHead::parse(text.as_bytes()).map(|h| h.expect("whole"));
        let chunked = parse("HTTP/1.1 416 Range\r\nTRANSFER-ENCODING: Chunked\r\n\r\n").expect("good");
        assert_eq!((chunked.status, chunked.body), (416, BodyLength::Chunked));
        assert_eq!(parse("HTTP/1.1 204 No Content\r\n\r\n").expect("good").body, BodyLength::Exactly(0));
        for bad in ["HTTP/2 200\r\n\r\n", "HTTP/1.1 abc\r\n\r\n", "HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n"] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn chunked_body_is_decoded_with_any_read_size() {
        let wire = b"5\r\nhello\r\n1;ext=1\r\n \r\nA\r\n0123456789\r\n0\r\n";
        for step in [1, 2, 3, 7, wire.len()] {
            let (mut chunks, mut raw, mut body) = (Dechunker::default(), BytesMut::new(), Vec::new());
            for part in wire.chunks(step) {
                raw.extend_from_slice(part);
                while let Some(piece) = chunks.next_piece(&mut raw).expect("good") {
                    body.extend_from_slice(&piece);
                }
            }
            assert_eq!(body, b"hello 0123456789", "steps of {step}");
            assert!(chunks.is_at_end);
        }
    }
}
