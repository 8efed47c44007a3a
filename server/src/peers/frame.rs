//! Framing of messages on a peer connection.
//!
//! A frame is `length: u32`, `crc32c: u32` (both little endian), and then `length` bytes. The highest bit of `length`
//! marks a compressed body, and the next bit a delta-encoded body. The checksum covers the body as sent.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine::wire::Parcel;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The encoding of a frame's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// Unmodified bytes.
    Plain,
    /// One zstd frame. Allowed only after the handshake, when the peer is authenticated.
    Compressed,
    /// Delta-encoded with [`engine::wire::Terse`]. Allowed only after the handshake.
    Terse,
}

/// Writes a plain frame without flushing.
///
/// # Errors
///
/// If the connection is closed.
pub(crate) async fn write(to: &mut (impl AsyncWrite + Unpin), parcel: &Parcel) -> io::Result<()> {
    write_as(to, Form::Plain, parcel).await
}

/// Writes a frame whose body is already in the given encoding, without flushing.
pub(super) async fn write_as(to: &mut (impl AsyncWrite + Unpin), form: Form, parcel: &Parcel) -> io::Result<()> {
    #[cfg(feature = "faults")]
    come_through().await?;
    let crc = parcel.payload.iter().fold(crc32c::crc32c(&parcel.head), |crc, piece| crc32c::crc32c_append(crc, piece));
    let len = u32::try_from(parcel.bytes()).ok().filter(|len| *len < TERSE).ok_or(io::ErrorKind::InvalidInput)?;
    let form = match form {
        Form::Plain => 0,
        Form::Compressed => COMPRESSED,
        Form::Terse => TERSE,
    };
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(len | form).to_le_bytes());
    header[4..].copy_from_slice(&crc.to_le_bytes());
    to.write_all(&header).await?;
    to.write_all(&parcel.head).await?;
    for piece in &parcel.payload {
        to.write_all(piece).await?;
    }
    Ok(())
}

/// Reads a plain frame of at most `bytes_max` bytes. Returns `None` at the end of the connection.
///
/// # Errors
///
/// If the connection fails, or the frame is invalid or not plain.
pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<Option<Bytes>> {
    match read_any(from, bytes_max).await? {
        Some((Form::Plain, bytes)) => Ok(Some(bytes)),
        Some((Form::Compressed | Form::Terse, _)) => Err(io::Error::other("received a compressed frame where only plain frames are allowed")),
        None => Ok(None),
    }
}

/// Reads a frame in any encoding. `bytes_max` limits the encoded size; the decoded message may be larger.
pub(super) async fn read_any(
    from: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Option<(Form, Bytes)>> {
    let mut header = [0; HEADER_BYTES];
    match from.read_exact(&mut header).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    };
    let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let (form, len) = match number(0) {
        len @ ..TERSE => (Form::Plain, len),
        marked @ TERSE..COMPRESSED => (Form::Terse, marked - TERSE),
        marked @ COMPRESSED.. => (Form::Compressed, marked - COMPRESSED),
    };
    let (len, crc) = (len as usize, number(4));
    if len > bytes_max {
        return Err(io::Error::other(format!("received a frame of {len} bytes, but the limit is {bytes_max} bytes")));
    }
    // The announced length is untrusted, so the buffer grows only as data arrives.
    let mut body = BytesMut::with_capacity(len.min(BELIEVED_BYTES));
    while body.len() < len {
        body.reserve((len - body.len()).min(BELIEVED_BYTES.max(body.len())));
        let left = len - body.len();
        if (&mut *from).take(left as u64).read_buf(&mut body).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    if crc32c::crc32c(&body) != crc {
        return Err(io::Error::other("received a corrupt frame: checksum mismatch"));
    }
    #[cfg(feature = "faults")]
    come_through().await?;
    Ok(Some((form, body.freeze())))
}

/// Blocks during an injected network partition, and fails once a real connection would have timed out.
#[cfg(feature = "faults")]
async fn come_through() -> io::Result<()> {
    let until = tokio::time::Instant::now() + SILENCE_MAX;
    while engine::driver::faults::is_cut() {
        if tokio::time::Instant::now() > until {
            return Err(io::ErrorKind::TimedOut.into());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Maximum size of a peer message, in bytes. Enough for the frames of several entries.
pub(crate) const LINE_BYTES_MAX: usize = 16 << 20;
/// Time for which sent bytes may remain undelivered before the connection is considered dead.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(3);
const HEADER_BYTES: usize = 8;
const COMPRESSED: u32 = 1 << 31;
const TERSE: u32 = 1 << 30;
/// Maximum allocation, in bytes, on the strength of an announced length alone.
const BELIEVED_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    async fn written(text: &[u8]) -> Vec<u8> {
        let parcel = Parcel { head: text[..2].to_vec(), payload: vec![Bytes::copy_from_slice(&text[2..])] };
        let mut out = Vec::new();
        write(&mut out, &parcel).await.expect("writing to a vector cannot fail");
        out
    }

    #[tokio::test]
    async fn a_message_is_whole_or_refused() {
        let out = written(&[7; 200_000]).await;
        let mut from = &out[..];
        assert_eq!(read(&mut from, 200_000).await.expect("a complete frame").as_deref(), Some(&[7; 200_000][..]));
        assert!(read(&mut from, 200_000).await.expect("end of stream").is_none());
        let mut damaged = out.clone();
        damaged[9] ^= 1;
        assert!(read(&mut &damaged[..], 200_000).await.is_err());
        assert!(read(&mut &out[..], 199_999).await.is_err(), "too long");
        assert!(read(&mut &out[..100], 200_000).await.is_err(), "truncated");
        let mut compressed = out.clone();
        compressed[3] |= 0x80;
        assert!(read(&mut &compressed[..], 200_000).await.is_err(), "compressed frames are not allowed here");
    }
}
