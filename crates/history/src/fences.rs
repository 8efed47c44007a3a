//! The active fencing token at each position of a stream, as far as the positions of fence commands are known.

use std::collections::BTreeMap;

use super::slots::RecordSlots;
use super::{Op, OpId, StreamHistory};

/// The fence commands of a stream.
#[derive(Debug)]
pub(super) struct Fences<'a> {
    /// Commands with a known position, in stream order.
    placed: Vec<PlacedFence<'a>>,
    /// For each token, the inclusive ranges of stream lengths at which it was active, in order.
    active_ranges: BTreeMap<&'a str, Vec<(u64, u64)>>,
    /// Tokens of commands with an unknown position and outcome, each with its earliest start time.
    unplaced: BTreeMap<&'a str, u64>,
}

#[derive(Debug, Clone, Copy)]
struct PlacedFence<'a> {
    start: u64,
    end: u64,
    token: &'a str,
    op: OpId,
}

/// The token set by the last known fence command before a position.
#[derive(Debug, Clone, Copy)]
pub(super) struct ActiveToken<'a> {
    pub(super) token: &'a str,
    /// Stream length from which the token is active.
    pub(super) since: u64,
    /// The fence command, or `None` for the initial empty token.
    pub(super) set_by: Option<OpId>,
}

impl<'a> Fences<'a> {
    pub(super) fn build(history: &'a StreamHistory, slots: &RecordSlots<'_>) -> Self {
        let mut placed = Vec::new();
        let mut unplaced = BTreeMap::new();
        for op in history.ops() {
            let Some(append) = Op::possible_append(op) else { continue };
            let Some(token) = append.sets_fencing_token.as_deref() else { continue };
            match slots.start(op.id) {
                Some(start) => placed.push(PlacedFence { start, end: start + append.len(), token, op: op.id }),
                None if slots.can_fit(append) => drop(unplaced.entry(token).or_insert(op.started)),
                None => {}
            }
        }
        placed.sort_unstable_by_key(|fence| fence.start);
        let mut active_ranges: BTreeMap<&str, Vec<(u64, u64)>> = BTreeMap::new();
        let mut token = "";
        let mut since = 0;
        for fence in &placed {
            active_ranges.entry(token).or_default().push((since, fence.start));
            token = fence.token;
            since = fence.end;
        }
        active_ranges.entry(token).or_default().push((since, u64::MAX));
        Self { placed, active_ranges, unplaced }
    }

    /// Returns the active token for an append at `start`, ignoring commands with an unknown position.
    pub(super) fn at(&self, start: u64) -> ActiveToken<'a> {
        let count = self.placed.partition_point(|fence| fence.end <= start);
        match self.placed[..count].last() {
            Some(fence) => ActiveToken { token: fence.token, since: fence.end, set_by: Some(fence.op) },
            None => ActiveToken { token: "", since: 0, set_by: None },
        }
    }

    /// Returns the smallest stream length in `low..=high` at which a command with a known position made `token` active.
    pub(super) fn first_active(&self, token: &str, low: u64, high: u64) -> Option<u64> {
        let ranges = self.active_ranges.get(token)?;
        let (from, _) = ranges.get(ranges.partition_point(|(_, to)| *to < low))?;
        let first = (*from).max(low);
        (first <= high).then_some(first)
    }

    /// Returns true if a command with an unknown position that started before `time` sets `token`.
    pub(super) fn may_be_set(&self, token: &str, time: u64) -> bool {
        self.unplaced.get(token).is_some_and(|started| *started < time)
    }
}
