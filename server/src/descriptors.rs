//! The file descriptor budget.
//!
//! The process raises its limit to the hard limit, reserves the descriptors that the server needs, and leaves the rest
//! to client connections. With at most [`Descriptors::connections_max`] connections, the logs, checkpoints, usage files
//! and certificates can always be opened.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The process's limit on open file descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Descriptors {
    /// `None` if unlimited.
    limit: Option<u64>,
}

/// The server components that need descriptors, apart from client connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parts {
    /// Number of worker threads.
    pub(crate) fronts: u16,
    /// Number of shards.
    pub(crate) shards: u16,
    /// Maximum number of segments in each shard's log.
    pub(crate) segments_max: u64,
}

impl Descriptors {
    /// Raises the soft limit to the hard limit. Call this before opening any files.
    #[must_use]
    pub(crate) fn raise() -> Self {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        // If the limit cannot be raised, the current one is used.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        Self { limit: getrlimit(Resource::Nofile).current }
    }

    /// Returns how many pairs of a worker and a shard leave half of the hard limit to connections.
    #[must_use]
    pub(crate) fn threads_max() -> u64 {
        let pair = PER_FRONT + PER_SHARD + SEGMENTS_OPEN_MAX;
        getrlimit(Resource::Nofile).maximum.map_or(u64::MAX, |limit| limit / 2 / pair)
    }

    /// Checks that the limit covers the minimum needs of the server.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the limit is too low.
    pub(crate) fn check(self, fronts: u16) -> Result<(), String> {
        let least = OWN + PER_FRONT * u64::from(fronts) + PER_SHARD;
        match self.limit {
            Some(limit) if limit < least => Err(format!(
                "the file descriptor limit is {limit}, but the server needs at least {least}, plus one for each \
                 connection. Raise it with LimitNOFILE in a systemd unit or ulimit -n in a shell"
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns how many connections each worker may have, which is at most `requested`.
    #[must_use]
    pub(crate) fn connections_max(self, asked: usize, parts: Parts) -> usize {
        let Some(limit) = self.limit else { return asked };
        let own = parts.own();
        // Even if the limit is below the server's own needs, allow some connections. Failed opens are retried.
        let left = limit.saturating_sub(own).max(limit / 4);
        let each = (left / u64::from(parts.fronts.max(1))).max(1);
        asked.min(usize::try_from(each).unwrap_or(usize::MAX))
    }

    /// Describes the connection capacity for the start-up banner.
    #[must_use]
    pub(crate) fn text(self, asked: usize, parts: Parts) -> String {
        let carried = self.connections_max(asked, parts);
        let all = carried.saturating_mul(usize::from(parts.fronts));
        let Some(limit) = self.limit else {
            return format!("accepts up to {all} connections: no file descriptor limit");
        };
        let text = format!("accepts up to {all} connections: file descriptor limit {limit}");
        if carried == asked {
            return text;
        }
        let needed = asked as u64 * u64::from(parts.fronts) + parts.own();
        format!(
            "{text}, of which the server reserves {}. connections-max is {asked} per worker, which requires a \
             limit of {needed} (LimitNOFILE in a systemd unit, ulimit -n in a shell)",
            parts.own()
        )
    }

    /// Returns whether the descriptor limit allows fewer than the `requested` connections per worker.
    #[must_use]
    pub(crate) fn is_short_of(self, asked: usize, parts: Parts) -> bool {
        self.connections_max(asked, parts) < asked
    }
}

impl Parts {
    /// Returns the number of descriptors reserved for the server itself.
    fn own(self) -> u64 {
        let of_shard = PER_SHARD + self.segments_max.min(SEGMENTS_OPEN_MAX);
        OWN + PER_FRONT * u64::from(self.fronts) + of_shard * u64::from(self.shards)
    }
}

/// Descriptors for the standard streams, the server log, the data directory, signals, settings, certificates, usage
/// files and a metrics scrape.
const OWN: u64 = 24;
/// Descriptors for a listener, epoll and its wake-ups, and connections that are being rejected.
const PER_FRONT: u64 = 24;
/// Descriptors for io_uring or helper threads, wake-ups, a checkpoint and segments in preparation.
const PER_SHARD: u64 = 16;
/// Maximum number of segment files that the engine keeps open for each shard.
const SEGMENTS_OPEN_MAX: u64 = 128;

#[cfg(test)]
mod tests {
    use super::*;

    const PARTS: Parts = Parts { fronts: 2, shards: 2, segments_max: 1000 };

    fn connections_max(limit: Option<u64>, asked: usize) -> usize {
        Descriptors { limit }.connections_max(asked, PARTS)
    }

    #[test]
    fn connections_get_what_the_server_does_not_need() {
        let own = 24 + 2 * 24 + 2 * (16 + 128);
        assert_eq!(connections_max(Some(1024), 16_384), (1024 - own) / 2);
        assert_eq!(connections_max(Some(1 << 20), 16_384), 16_384);
        assert_eq!(connections_max(None, 16_384), 16_384);
        assert_eq!(connections_max(Some(64), 16_384), 8, "the limit is below the server's own needs");
        assert_eq!(connections_max(Some(1), 16_384), 1);
    }

    #[test]
    fn a_server_that_could_not_go_on_does_not_start() {
        let check = |limit| Descriptors { limit }.check(1);
        assert!(
            check(Some(40)).is_err_and(|why| why.contains("needs at least 64"))
                && check(Some(64)).is_ok()
                && check(None).is_ok()
        );
    }

    #[test]
    fn the_banner_says_what_to_ask_for() {
        let short = Descriptors { limit: Some(1024) };
        assert!(short.is_short_of(16_384, PARTS) && !short.is_short_of(10, PARTS));
        assert_eq!(short.text(10, PARTS), "accepts up to 20 connections: file descriptor limit 1024");
        let text = short.text(16_384, PARTS);
        assert!(
            text.contains("accepts up to 664 connections: file descriptor limit 1024") && text.contains("LimitNOFILE"),
            "{text}"
        );
        assert!(text.contains("requires a limit of 33128"), "{text}");
    }
}
