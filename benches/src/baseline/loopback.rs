//! Loopback baselines: two threads and a raw TCP connection on 127.0.0.1, without HTTP.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crate::stats::{Latencies, LatencySummary};

/// Measures repeated round trips of `request_bytes` and `response_bytes`. The server side runs `work` before each
/// response.
pub(crate) fn round_trip(
    request_bytes: usize,
    response_bytes: usize,
    duration: Duration,
    work: impl FnMut() -> io::Result<()> + Send,
) -> io::Result<LatencySummary> {
    let (mut client, server) = socket_pair()?;
    thread::scope(|scope| {
        scope.spawn(move || serve(server, request_bytes, response_bytes, work));
        let request = vec![0; request_bytes];
        let mut response = vec![0; response_bytes];
        let deadline = Instant::now() + duration;
        let mut latencies = Latencies::new();
        let result = loop {
            let started = Instant::now();
            if let Err(error) = client.write_all(&request).and_then(|()| client.read_exact(&mut response)) {
                break Err(error);
            }
            latencies.record(started.elapsed());
            if Instant::now() >= deadline {
                break Ok(());
            }
        };
        client.shutdown(Shutdown::Both)?;
        result.map(|()| latencies.summary().expect("at least one round trip"))
    })
}

/// Responds to fixed-size requests with fixed-size responses until the client disconnects.
pub(super) fn serve(
    mut stream: TcpStream,
    request_bytes: usize,
    response_bytes: usize,
    mut work: impl FnMut() -> io::Result<()>,
) {
    let mut request = vec![0; request_bytes];
    let response = vec![0; response_bytes];
    while stream.read_exact(&mut request).is_ok() && work().is_ok() && stream.write_all(&response).is_ok() {}
}

/// Measures one-way throughput in MiB/s.
pub(crate) fn throughput(duration: Duration) -> io::Result<f64> {
    let (mut client, mut server) = socket_pair()?;
    thread::scope(|scope| {
        let receiver = scope.spawn(move || {
            let mut buffer = vec![0; PIECE_BYTES];
            let mut bytes = 0u64;
            loop {
                match server.read(&mut buffer)? {
                    0 => return io::Result::Ok(bytes),
                    read => bytes += read as u64,
                }
            }
        });
        let piece = vec![0; PIECE_BYTES];
        let begin = Instant::now();
        let mut result = Ok(());
        while result.is_ok() && begin.elapsed() < duration {
            result = client.write_all(&piece);
        }
        client.shutdown(Shutdown::Write)?;
        let bytes = receiver.join().expect("the receiver does not panic")?;
        result.map(|()| bytes as f64 / begin.elapsed().as_secs_f64() / f64::from(1 << 20))
    })
}

pub(super) fn socket_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok((client, server))
}

const PIECE_BYTES: usize = 256 << 10;
