//! Descriptors: as many as the system lets this process have, and connections get what the server itself does not need.
//!
//! Promises: with as many connections as [`Descriptors::connections_max`] says, logs, checkpoints, meters and certificates
//! find the descriptors that they ask for.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// What may be open at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Descriptors {
    /// None: there is no limit.
    limit: Option<u64>,
}

/// What a server has beside its connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parts {
    /// Threads that speak HTTP.
    pub(crate) fronts: u16,
    /// Shards.
    pub(crate) shards: u16,
    /// Segments that each may have.
    pub(crate) segments_max: u64,
}

impl Descriptors {
    /// Raises the limit that is in force to the one that may be asked for. Before anything is opened.
    #[must_use]
    pub(crate) fn raise() -> Self {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        // What cannot be raised is used as it is.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        Self { limit: getrlimit(Resource::Nofile).current }
    }

    /// Returns how many pairs of a front and a shard leave half of the hard limit to connections.
    #[must_use]
    pub(crate) fn threads_max() -> u64 {
        let pair = PER_FRONT + PER_SHARD + SEGMENTS_OPEN_MAX;
        getrlimit(Resource::Nofile).maximum.map_or(u64::MAX, |limit| limit / 2 / pair)
    }

    /// Refuses a limit with which the server would soon accept nobody.
    ///
    /// # Errors
    /// The text is for the operator.
    pub(crate) fn check(self, fronts: u16) -> Result<(), String> {
        let least = OWN + PER_FRONT * u64::from(fronts) + PER_SHARD;
        match self.limit {
            Some(limit) if limit < least => Err(format!(
                "the descriptor limit is {limit}, and a server needs {least} at least, and some for its connections: raise it (LimitNOFILE in a \
                 systemd unit, ulimit -n in a shell)"
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// How many connections each front may have of the `asked` ones.
    #[must_use]
    pub(crate) fn connections_max(self, asked: usize, parts: Parts) -> usize {
        let Some(limit) = self.limit else { return asked };
        let own = parts.own();
        // A limit that does not even carry the server: some connections must be, and what cannot be opened is tried again.
        let left = limit.saturating_sub(own).max(limit / 4);
        let each = (left / u64::from(parts.fronts.max(1))).max(1);
        asked.min(usize::try_from(each).unwrap_or(usize::MAX))
    }

    /// What the banner says of it.
    #[must_use]
    pub(crate) fn text(self, asked: usize, parts: Parts) -> String {
        let carried = self.connections_max(asked, parts);
        let all = carried.saturating_mul(usize::from(parts.fronts));
        let Some(limit) = self.limit else {
            return format!("carries {all} connections: there is no descriptor limit");
        };
        let text = format!("carries {all} connections: descriptor limit {limit}");
        if carried == asked {
            return text;
        }
        let needed = asked as u64 * u64::from(parts.fronts) + parts.own();
        format!(
            "{text}, of which the server itself needs {}; connections-max asks for {asked} of each front, which takes {needed} (LimitNOFILE in a systemd unit, ulimit -n in a shell)",
            parts.own()
        )
    }

    /// Whether the settings ask for more connections than it carries.
    #[must_use]
    pub(crate) fn is_short_of(self, asked: usize, parts: Parts) -> bool {
        self.connections_max(asked, parts) < asked
    }
}

impl Parts {
    /// What the server may have open for itself.
    fn own(self) -> u64 {
        let of_shard = PER_SHARD + self.segments_max.min(SEGMENTS_OPEN_MAX);
        OWN + PER_FRONT * u64::from(self.fronts) + of_shard * u64::from(self.shards)
    }
}

/// Standard streams, the log, the data directory, signals, files of settings, certificates and meters, a scrape.
const OWN: u64 = 24;
/// A listener, epoll with its bells, and connections that are just being turned away.
const PER_FRONT: u64 = 24;
/// Ring or helpers, bells, a checkpoint, segments that are being made.
const PER_SHARD: u64 = 16;
/// The engine keeps so many segment files of a shard open.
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
        assert_eq!(connections_max(Some(64), 16_384), 8, "too few for the server alone");
        assert_eq!(connections_max(Some(1), 16_384), 1);
    }

    #[test]
    fn a_server_that_could_not_go_on_does_not_start() {
        let check = |limit| Descriptors { limit }.check(1);
        assert!(
            check(Some(40)).is_err_and(|why| why.contains("needs 64"))
                && check(Some(64)).is_ok()
                && check(None).is_ok()
        );
    }

    #[test]
    fn the_banner_says_what_to_ask_for() {
        let short = Descriptors { limit: Some(1024) };
        assert!(short.is_short_of(16_384, PARTS) && !short.is_short_of(10, PARTS));
        assert_eq!(short.text(10, PARTS), "carries 20 connections: descriptor limit 1024");
        let text = short.text(16_384, PARTS);
        assert!(
            text.contains("carries 664 connections: descriptor limit 1024") && text.contains("LimitNOFILE"),
            "{text}"
        );
        assert!(text.contains("which takes 33128"), "{text}");
    }
}
