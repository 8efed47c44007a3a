//! A TCP proxy that adds latency and preserves byte order.
//!
//! It lets a cluster on one machine behave like a cluster across several zones, without root privileges or kernel
//! support for `netem`.
//!
//! ```text
//! millrace-lag LISTEN TARGET MICROSECONDS [JITTER]      delay per direction, plus or minus up to JITTER
//! ```
//!
//! The proxy periodically reports how much it overshoots the requested delay.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let us = |at: usize| arguments.get(at).map_or(Some(0), |text| text.parse::<u64>().ok());
    let (Some(listen), Some(target), Some(lag_us), Some(jitter_us)) =
        (arguments.first(), arguments.get(1), us(2), us(3))
    else {
        eprintln!("usage: millrace-lag LISTEN TARGET MICROSECONDS [JITTER]");
        return ExitCode::from(2);
    };
    match serve(listen, target, lag_us, jitter_us.min(lag_us)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("millrace-lag: {listen}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(listen: &str, target: &str, lag_us: u64, jitter_us: u64) -> io::Result<()> {
    let (overshoot_sender, overshoots) = channel();
    thread::spawn(move || report_overshoot(&overshoots));
    for stream in TcpListener::bind(listen)?.incoming() {
        let client = stream?;
        // If the target is down, close the client's connection.
        let Ok(upstream) = TcpStream::connect(target) else { continue };
        client.set_nodelay(true)?;
        upstream.set_nodelay(true)?;
        for (from, to) in [(client.try_clone()?, upstream.try_clone()?), (upstream, client)] {
            let (pieces, due) = sync_channel(PIECES_MAX);
            thread::spawn(move || read_and_schedule(from, &pieces, lag_us, jitter_us));
            let overshoot_sender = overshoot_sender.clone();
            thread::spawn(move || forward_when_due(to, &due, &overshoot_sender));
        }
    }
    Ok(())
}

/// Reads from the socket and queues each piece with its delivery time.
fn read_and_schedule(mut from: TcpStream, pieces: &SyncSender<(Instant, Vec<u8>)>, lag_us: u64, jitter_us: u64) {
    let (mut buffer, mut last, mut rng_state) = (vec![0; 256 << 10], Instant::now(), 0x9e37_79b9_u64);
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        // The quality of the random numbers does not matter.
        rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let us = lag_us - jitter_us + (rng_state >> 33) % (2 * jitter_us + 1);
        last = last.max(Instant::now() + Duration::from_micros(us));
        if pieces.send((last, buffer[..bytes].to_vec())).is_err() {
            break;
        }
    }
}

fn forward_when_due(mut to: TcpStream, due: &Receiver<(Instant, Vec<u8>)>, overshoot_sender: &Sender<u64>) {
    for (at, piece) in due {
        thread::sleep(at.saturating_duration_since(Instant::now()));
        let overshoot_us = u64::try_from(at.elapsed().as_micros()).unwrap_or(u64::MAX);
        if to.write_all(&piece).is_err() || overshoot_sender.send(overshoot_us).is_err() {
            break;
        }
    }
    // The threads of the opposite direction then exit too.
    let _ = to.shutdown(Shutdown::Both);
}

/// Maximum number of queued pieces per direction. Each has up to 256 KiB.
const PIECES_MAX: usize = 256;

fn report_overshoot(overshoots: &Receiver<u64>) {
    let (mut histogram, mut last_report) =
        (Histogram::<u64>::new(2).expect("2 significant digits are valid"), Instant::now());
    for overshoot_us in overshoots {
        histogram.saturating_record(overshoot_us);
        if last_report.elapsed() > Duration::from_secs(5) {
            let [p50, p99] = [0.5, 0.99].map(|quantile| histogram.value_at_quantile(quantile));
            eprintln!("forwarded {} pieces; delay overshoot {p50} us (p50), {p99} us (p99)", histogram.len());
            histogram.reset();
            last_report = Instant::now();
        }
    }
}
