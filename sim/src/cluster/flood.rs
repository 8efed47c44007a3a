//! Disk-full scenario: a client appends until the logs, which differ in size, are full, and trims everything a while
//! later.
//!
//! It then repeats with another stream. A tier, if present, rejects uploads during the fill. Unless a node is lost, the
//! cluster must recover without being given more space.

use engine::event::Op;

use super::clients::STREAMS;
use super::{Broken, Cluster, Node, Who};
use crate::payload::Part;

/// State of the client that fills the logs. Its replies are ignored; only those of other clients are checked.
#[derive(Debug, Default)]
pub(super) struct Flood {
    /// The stream being filled, or `None` during the trim phase.
    filled: Option<usize>,
    until_us: u64,
}

impl Cluster {
    pub(super) fn begin_flood(&mut self) {
        self.flood = Some(Flood::default());
        for node in &mut self.nodes {
            node.config.segments_max += self.rng.pick(&[0, 0, 1, 4, 8]);
        }
    }

    /// Returns true while the logs are being filled.
    pub(super) fn is_flooded(&self) -> bool {
        self.has_faults && self.flood.as_ref().is_some_and(|flood| flood.filled.is_some())
    }

    pub(super) fn drive_flood(&mut self) {
        let Some(flood) = self.flood.as_mut().filter(|_| self.has_faults) else { return };
        let any = self.rng.pick(&FLOODED);
        if self.now_us >= flood.until_us {
            let until_us = self.now_us + self.rng.between(5_000_000, 40_000_000);
            *flood = Flood { filled: flood.filled.is_none().then_some(any), until_us };
        }
        let (stream, part) = flood.filled.map_or((any, ALL), |filled| (filled, Part::Data(BODY_BYTES, None)));
        let node = self.whom_to_ask(stream);
        if self.nodes[node].shard.is_some() {
            let attempt = self.token(node);
            self.ask(node, attempt, Op::Append(self.append_of(attempt, stream, &[part])));
        }
        self.act_again(Who::Flood, EVERY_US);
    }

    /// Deletes the filler's streams, which must always be possible.
    pub(super) fn end_flood(&mut self) -> Result<(), Broken> {
        if self.flood.is_none() {
            return Ok(());
        }
        self.go_on(EBBS_US)?;
        for stream in FLOODED {
            let delete = Op::DeleteStream { target: self.target(stream) };
            if let Err(stall) = self.try_hard(&delete)? {
                self.give_room(stream).ok_or(stall)?;
                self.go_on(EBBS_US)?;
                self.insist(&delete)?;
            }
        }
        self.go_on(EBBS_US)
    }

    /// Enlarges logs, as the documentation instructs an operator to do after a node loss if a stream's group no longer
    /// fits on a majority of the logs. Returns `None` if that situation does not apply.
    fn give_room(&mut self, stream: usize) -> Option<()> {
        let group = self.target(stream).group;
        let has_no_room = |at: &usize| {
            let Node { shard: Some(shard), config, .. } = &self.nodes[*at] else { return false };
            let (stats, lacks) = (shard.stats(), shard.replicas().any(|of| of.group == group && !of.is_exact));
            // A replica that has all committed entries counts as full only if it has entered a spare segment.
            stats.segments_count - stats.segments_free_count + u64::from(lacks) > config.segments_max
        };
        let without: Vec<_> = (0..self.nodes.len()).filter(has_no_room).collect();
        let needed =
            without.get(self.nodes.len() / 2..).filter(|needed| !needed.is_empty() && self.counts.replaced > 0)?;
        for node in needed {
            self.nodes[*node].config.segments_max *= 3;
            self.kill(*node);
        }
        Some(())
    }
}

/// Streams that no other client uses.
const FLOODED: [usize; 3] = [STREAMS, STREAMS + 2, STREAMS + 4];
const ALL: Part<'_> = Part::Trim(1 << 60);
const BODY_BYTES: usize = 400_000;
const EVERY_US: u64 = 50_000;
/// Maximum time until every log has free space again.
const EBBS_US: u64 = 15_000_000;
