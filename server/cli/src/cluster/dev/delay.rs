//! A TCP proxy that adds latency and preserves byte order.
//!
//! It lets a cluster on one machine behave like a cluster across several zones, without root privileges or kernel
//! support for `netem`. It uses threads, because Tokio's timers have a resolution of a millisecond.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// Bytes with their delivery time.
type Piece = (Instant, Vec<u8>);

/// Forwards the connections of `listener` to `target` until the process exits. `lag_us` applies to each direction.
pub(super) fn start(listener: TcpListener, target: SocketAddr, lag_us: u32) -> io::Result<()> {
    listener.set_nonblocking(false)?;
    spawn(move || {
        for client in listener.incoming() {
            // If the target is down, this closes the client's connection.
            if client.and_then(|client| connect(client, target, lag_us.into())).is_err() {
                thread::sleep(RETRY_INTERVAL);
            }
        }
    })
}

fn connect(client: TcpStream, target: SocketAddr, lag_us: u64) -> io::Result<()> {
    let upstream = TcpStream::connect(target)?;
    client.set_nodelay(true)?;
    upstream.set_nodelay(true)?;
    for (from, to) in [(client.try_clone()?, upstream.try_clone()?), (upstream, client)] {
        let (pieces, due) = sync_channel(PIECES_MAX);
        spawn(move || read_and_schedule(from, &pieces, lag_us))?;
        spawn(move || forward_when_due(to, &due))?;
    }
    Ok(())
}

/// Reads from the socket and queues each piece with its delivery time.
fn read_and_schedule(mut from: TcpStream, pieces: &SyncSender<Piece>, lag_us: u64) {
    let jitter_us = lag_us * 2 / 5;
    let mut buffer = vec![0; 256 << 10];
    let mut rng_state = 0x9e37_79b9_u64;
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        // The quality of the random numbers does not matter.
        rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let us = lag_us - jitter_us + (rng_state >> 33) % (2 * jitter_us + 1);
        if pieces.send((Instant::now() + Duration::from_micros(us), buffer[..bytes].to_vec())).is_err() {
            break;
        }
    }
}

fn forward_when_due(mut to: TcpStream, due: &Receiver<Piece>) {
    for (at, piece) in due {
        thread::sleep(at.saturating_duration_since(Instant::now()));
        if to.write_all(&piece).is_err() {
            break;
        }
    }
    // The threads of the opposite direction then exit too.
    let _ = to.shutdown(Shutdown::Both);
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name("delay".to_owned()).spawn(work).map(drop)
}

/// Maximum number of queued pieces per direction. Each has up to 256 KiB. At the limit, the proxy stops reading.
const PIECES_MAX: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
