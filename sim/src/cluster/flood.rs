//! Somebody appends until logs are full, which are of different sizes, and trims it all a while later; then the same with another stream. Where
//! there is a tier it takes nothing meanwhile. Unless a node is lost, nobody has to give any more room for all to be well in the end.

use engine::event::Op;

use super::clients::STREAMS;
use super::{Broken, Cluster, Node, Who};
use crate::payload::Part;

/// What that client is at. It looks at no answers: what others are told is judged.
#[derive(Debug, Default)]
pub(super) struct Flood {
    /// The stream that it fills; none while it trims.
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

    /// Whether logs are being filled.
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

    /// Deletes all that it has appended, which has to be possible.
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

    /// What docs/cluster.md tells an operator who has lost a node, when the group of a stream fits into no majority of the logs there are now: one of
    /// them gets more. `None` when that is not the case.
    fn give_room(&mut self, stream: usize) -> Option<()> {
        let group = self.target(stream).group;
        let has_no_room = |at: &usize| {
            let Node { shard: Some(shard), config, .. } = &self.nodes[*at] else { return false };
            let (stats, lacks) = (shard.stats(), shard.replicas().any(|of| of.group == group && !of.is_exact));
            // Who lacks nothing that is committed must have gone into a spare segment.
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

/// Streams that nobody else uses.
const FLOODED: [usize; 3] = [STREAMS, STREAMS + 2, STREAMS + 4];
const ALL: Part<'_> = Part::Trim(1 << 60);
const BODY_BYTES: usize = 400_000;
const EVERY_US: u64 = 50_000;
/// So long it may take until each log has room.
const EBBS_US: u64 = 15_000_000;
