//! The quorum baseline: three replicas without a consensus protocol, which is the lower bound for a replicated append
//! on this machine.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};

use super::device::Device;
use super::loopback::{pair, round_trip, serve};
use crate::stats::LatencySummary;

/// Measures round trips to a leader thread. The leader forwards each request to two followers, writes and syncs, and
/// responds once one follower has also synced.
pub(super) fn bare_quorum(device: &Device, request_bytes: usize, duration: Duration) -> io::Result<LatencySummary> {
    thread::scope(|scope| {
        let mut others = Vec::new();
        for part in [1, 2] {
            let (here, there) = pair()?;
            let write = device.lone_write(WRITE_BYTES, part);
            scope.spawn(move || serve(there, (request_bytes, 1), write));
            others.push(Other { stream: here, answers: 0 });
        }
        let (request, mut write, mut sent) = (vec![0; request_bytes], device.lone_write(WRITE_BYTES, 0), 0);
        round_trip(request_bytes, 100, duration, move || {
            others.iter_mut().try_for_each(|other| other.stream.write_all(&request))?;
            write()?;
            sent += 1;
            while others.iter().all(|other| other.answers < sent) {
                hear(&mut others)?;
            }
            Ok(())
        })
    })
}

struct Other {
    stream: TcpStream,
    /// Number of acks received. Each ack is one byte.
    answers: usize,
}

/// Waits for at least one follower to send acks, and counts them.
fn hear(others: &mut [Other]) -> io::Result<()> {
    let mut ready: Vec<_> = others.iter().map(|other| PollFd::new(&other.stream, PollFlags::IN)).collect();
    poll(&mut ready, None)?;
    let is_ready: Vec<bool> = ready.iter().map(|ready| !ready.revents().is_empty()).collect();
    for (other, _) in others.iter_mut().zip(is_ready).filter(|(_, is_ready)| *is_ready) {
        match other.stream.read(&mut [0; 64])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            answers => other.answers += answers,
        }
    }
    Ok(())
}

const WRITE_BYTES: usize = 4 << 10;
