//! The PROXY protocol, versions 1 and 2, with which a TCP proxy passes on the address of its client.
//!
//! The header precedes all other data, including the TLS handshake. The specification forbids guessing whether one is
//! present, so a peer that is listed in `proxy-protocol-from` must always send it.
//!
//! See <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Reads exactly the header, and returns the client's address. Returns `None` if the header has no IP address, as for
/// a proxy's health check.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the header is missing, malformed or too large. Also fails after [`TIME_MAX`].
pub async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let read = async {
        let mut start = [0; V2_SIGNATURE.len()];
        stream.read_exact(&mut start).await?;
        match &start {
            V2_SIGNATURE => read_v2(stream).await,
            start if start.starts_with(b"PROXY ") => read_v1(stream, start.to_vec()).await,
            _ => Err(invalid("the connection does not start with a PROXY protocol header")),
        }
    };
    tokio::time::timeout(TIME_MAX, read).await?
}

async fn read_v1(stream: &mut (impl AsyncRead + Unpin), mut line: Vec<u8>) -> io::Result<Option<SocketAddr>> {
    // The line has no length field, and the bytes after it belong to another reader.
    while !line.ends_with(b"\r\n") {
        if line.len() == V1_BYTES_MAX {
            return Err(invalid(MALFORMED));
        }
        line.push(stream.read_u8().await?);
    }
    let line = String::from_utf8_lossy(&line);
    match line.trim_end().split(' ').collect::<Vec<_>>()[1..] {
        ["UNKNOWN", ..] => Ok(None),
        ["TCP4" | "TCP6", address, _, port, _] => {
            let source = address.parse::<IpAddr>().ok().zip(port.parse::<u16>().ok());
            source.map(|source| Some(source.into())).ok_or_else(|| invalid(MALFORMED))
        }
        _ => Err(invalid(MALFORMED)),
    }
}

async fn read_v2(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let [command, transport, high, low] = stream.read_u32().await?.to_be_bytes();
    let body_bytes = usize::from(u16::from_be_bytes([high, low]));
    if body_bytes > V2_BODY_BYTES_MAX {
        return Err(invalid("the PROXY protocol header exceeds 4 KiB"));
    }
    let mut body = vec![0; body_bytes];
    stream.read_exact(&mut body).await?;
    match (command, transport) {
        (V2_PROXY, V2_TCP4) => v2_source::<4>(&body).map(Some).ok_or_else(|| invalid(MALFORMED)),
        (V2_PROXY, V2_TCP6) => v2_source::<16>(&body).map(Some).ok_or_else(|| invalid(MALFORMED)),
        (V2_LOCAL | V2_PROXY, _) => Ok(None),
        _ => Err(invalid(MALFORMED)),
    }
}

/// Parses two addresses of `N` bytes and two ports, and returns the first of each. Extensions may follow.
fn v2_source<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let (address, rest) = body.split_first_chunk::<N>()?;
    let [high, low, _, _] = *rest.get(N..)?.first_chunk::<4>()?;
    Some(SocketAddr::new(IpAddr::from(*address), u16::from_be_bytes([high, low])))
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Time within which the header must arrive. Otherwise the connection is closed.
const TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum length of a version 1 header, from the specification.
const V1_BYTES_MAX: usize = 107;
/// Maximum size of the addresses and extensions in a version 2 header. A larger header closes the connection.
const V2_BODY_BYTES_MAX: usize = 4096;
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;
const V2_TCP4: u8 = 0x11;
const V2_TCP6: u8 = 0x21;
const MALFORMED: &str = "the PROXY protocol header is malformed";
