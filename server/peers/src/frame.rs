//! Framing of messages on a peer connection.
//!
//! A frame is `length: u32`, `crc32c: u32` (both little endian), and then `length` bytes. The highest bit of `length`
//! marks a compressed body, and the next bit a delta-encoded body. The checksum covers the body as sent.

use std::io;
use std::time::Duration;

use api::length_prefix;
use bytes::Bytes;
use engine::peer_codec::EncodedFrame;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The encoding of a frame's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameEncoding {
    /// Unmodified bytes.
    Plain,
    /// One zstd frame. Allowed only after the handshake, when the peer is authenticated.
    Compressed,
    /// Delta-encoded with [`engine::peer_codec::DeltaCodec`]. Allowed only after the handshake.
    Delta,
}

/// Writes a plain frame without flushing.
///
/// # Errors
///
/// If the connection is closed.
pub async fn write(to: &mut (impl AsyncWrite + Unpin), frame: &EncodedFrame) -> io::Result<()> {
    write_as(to, FrameEncoding::Plain, frame).await
}

/// Writes a frame whose body is already in the given encoding, without flushing.
pub(crate) async fn write_as(
    to: &mut (impl AsyncWrite + Unpin),
    encoding: FrameEncoding,
    frame: &EncodedFrame,
) -> io::Result<()> {
    #[cfg(feature = "faults")]
    wait_out_partition().await?;
    let crc = frame.payload.iter().fold(crc32c::crc32c(&frame.head), |crc, piece| crc32c::crc32c_append(crc, piece));
    let len = u32::try_from(frame.bytes()).ok().filter(|len| *len < DELTA).ok_or(io::ErrorKind::InvalidInput)?;
    let encoding = match encoding {
        FrameEncoding::Plain => 0,
        FrameEncoding::Compressed => COMPRESSED,
        FrameEncoding::Delta => DELTA,
    };
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(len | encoding).to_le_bytes());
    header[4..].copy_from_slice(&crc.to_le_bytes());
    to.write_all(&header).await?;
    to.write_all(&frame.head).await?;
    for piece in &frame.payload {
        to.write_all(piece).await?;
    }
    Ok(())
}

/// Reads a plain frame of at most `bytes_max` bytes. Returns `None` at the end of the connection.
///
/// # Errors
///
/// If the connection fails, or the frame is invalid or not plain.
pub async fn read(from: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<Option<Bytes>> {
    match read_frame(from, bytes_max, UNTRUSTED_BYTES_MAX).await? {
        Some((FrameEncoding::Plain, bytes)) => Ok(Some(bytes)),
        Some((FrameEncoding::Compressed | FrameEncoding::Delta, _)) => {
            Err(io::Error::other("received a compressed frame where only plain frames are allowed"))
        }
        None => Ok(None),
    }
}

/// Reads a frame in any encoding from a peer that has completed the handshake, and so is trusted to send what it
/// announces. `bytes_max` limits the encoded size; the decoded message may be larger.
pub(crate) async fn read_any(
    from: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Option<(FrameEncoding, Bytes)>> {
    read_frame(from, bytes_max, bytes_max).await
}

/// Reads a frame, and allocates at most `trusted_bytes` before any of its body has arrived.
async fn read_frame(
    from: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
    trusted_bytes: usize,
) -> io::Result<Option<(FrameEncoding, Bytes)>> {
    let mut header = [0; HEADER_BYTES];
    match from.read_exact(&mut header).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    };
    let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let (encoding, len) = match number(0) {
        len @ ..DELTA => (FrameEncoding::Plain, len),
        marked @ DELTA..COMPRESSED => (FrameEncoding::Delta, marked - DELTA),
        marked @ COMPRESSED.. => (FrameEncoding::Compressed, marked - COMPRESSED),
    };
    let len = len as usize;
    let crc = number(4);
    if len > bytes_max {
        return Err(io::Error::other(format!("received a frame of {len} bytes, but the limit is {bytes_max} bytes")));
    }
    let mut body = Vec::with_capacity(len.min(trusted_bytes));
    while body.len() < len {
        let needed_bytes = body.len() + 1;
        length_prefix::reserve(&mut body, needed_bytes, len);
        let remaining = len - body.len();
        if (&mut *from).take(remaining as u64).read_buf(&mut body).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    if crc32c::crc32c(&body) != crc {
        return Err(io::Error::other("received a corrupt frame: checksum mismatch"));
    }
    #[cfg(feature = "faults")]
    wait_out_partition().await?;
    Ok(Some((encoding, body.into())))
}

/// Blocks during an injected network partition, and fails once a real connection would have timed out.
#[cfg(feature = "faults")]
async fn wait_out_partition() -> io::Result<()> {
    let deadline = tokio::time::Instant::now() + PEER_TIMEOUT;
    while engine::driver::faults::is_partitioned() {
        if tokio::time::Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Maximum size of a peer message, in bytes. Enough for the frames of several entries.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Time for which sent bytes may remain undelivered before the connection is considered dead.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(3);
const HEADER_BYTES: usize = 8;
const COMPRESSED: u32 = 1 << 31;
const DELTA: u32 = 1 << 30;
/// Maximum allocation, in bytes, on the strength of an announced length alone, before the handshake.
const UNTRUSTED_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    async fn encode_frame(text: &[u8]) -> Vec<u8> {
        let frame = EncodedFrame { head: text[..2].to_vec(), payload: vec![Bytes::copy_from_slice(&text[2..])] };
        let mut out = Vec::new();
        write(&mut out, &frame).await.expect("writing to a vector cannot fail");
        out
    }

    #[tokio::test]
    async fn frame_is_read_intact_or_rejected() {
        let out = encode_frame(&[7; 200_000]).await;
        let mut from = &out[..];
        assert_eq!(read(&mut from, 200_000).await.expect("a complete frame").as_deref(), Some(&[7; 200_000][..]));
        assert!(read(&mut from, 200_000).await.expect("end of stream").is_none());
        let mut corrupt = out.clone();
        corrupt[9] ^= 1;
        assert!(read(&mut &corrupt[..], 200_000).await.is_err());
        assert!(read(&mut &out[..], 199_999).await.is_err(), "too long");
        assert!(read(&mut &out[..100], 200_000).await.is_err(), "truncated");
        let mut compressed = out.clone();
        compressed[3] |= 0x80;
        assert!(read(&mut &compressed[..], 200_000).await.is_err(), "compressed frames are not allowed here");
    }
}
