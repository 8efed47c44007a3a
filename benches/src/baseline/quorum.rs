//! The quorum baseline: three replicas without a consensus protocol, which is the lower bound for a replicated append
//! on this machine.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};

use super::device::Device;
use super::loopback::{round_trip, serve, socket_pair};
use crate::stats::LatencySummary;

/// Measures round trips to a leader thread. The leader forwards each request to two followers, writes and syncs, and
/// responds once one follower has also synced.
pub(super) fn bare_quorum(device: &Device, request_bytes: usize, duration: Duration) -> io::Result<LatencySummary> {
    thread::scope(|scope| {
        let mut followers = Vec::new();
        for part in [1, 2] {
            let (leader_end, follower_end) = socket_pair()?;
            let write = device.synced_writer(WRITE_BYTES, part);
            scope.spawn(move || serve(follower_end, request_bytes, 1, write));
            followers.push(Follower { stream: leader_end, acks: 0 });
        }
        let request = vec![0; request_bytes];
        let mut write = device.synced_writer(WRITE_BYTES, 0);
        let mut sent = 0;
        round_trip(request_bytes, 100, duration, move || {
            followers.iter_mut().try_for_each(|follower| follower.stream.write_all(&request))?;
            write()?;
            sent += 1;
            while followers.iter().all(|follower| follower.acks < sent) {
                receive_acks(&mut followers)?;
            }
            Ok(())
        })
    })
}

struct Follower {
    stream: TcpStream,
    /// Number of acks received. Each ack is one byte.
    acks: usize,
}

/// Waits for at least one follower to send acks, and counts them.
fn receive_acks(followers: &mut [Follower]) -> io::Result<()> {
    let mut ready: Vec<_> = followers.iter().map(|follower| PollFd::new(&follower.stream, PollFlags::IN)).collect();
    poll(&mut ready, None)?;
    let is_ready: Vec<bool> = ready.iter().map(|ready| !ready.revents().is_empty()).collect();
    for (follower, _) in followers.iter_mut().zip(is_ready).filter(|(_, is_ready)| *is_ready) {
        match follower.stream.read(&mut [0; 64])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            acks => follower.acks += acks,
        }
    }
    Ok(())
}

const WRITE_BYTES: usize = 4 << 10;
