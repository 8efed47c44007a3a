//! Sets aside the streams of a class shard that have no claim (`model::lost_found`).
//!
//! A stream has its claim from before its creation until after its deletion, unless a rewind has intervened. A stream
//! that exists both before and after its group reports no claim is therefore unreachable for good. The caller has seen
//! the streams, and the class shard moves only those that still exist.

use std::collections::BTreeMap;

use model::lost_found::FormerName;
use model::{BasinId, BasinName, GroupId, StreamInfo, StreamName};

use crate::event::{ClassRequest, GroupQuery, Op, Reply};

/// The check of some streams of one basin. Every request may be repeated.
#[derive(Debug)]
pub(super) struct ClaimCheck {
    class: GroupId,
    basin_id: BasinId,
    basin: Option<BasinName>,
    /// The names to look up, by the group that owns them.
    queries: BTreeMap<GroupId, Vec<StreamName>>,
    /// The streams for which no claim has been found yet, with their creation times in Unix milliseconds.
    unclaimed: BTreeMap<StreamName, u64>,
    /// See [`Self::recheck_basin`].
    must_recheck_basin: bool,
}

impl ClaimCheck {
    /// Returns a check without streams. `basin` is `None` if group 0 has no basin with this ID.
    pub(super) const fn new(class: GroupId, basin_id: BasinId, basin: Option<BasinName>) -> Self {
        Self { class, basin_id, basin, queries: BTreeMap::new(), unclaimed: BTreeMap::new(), must_recheck_basin: false }
    }

    /// Makes the check ask group 0 for the basin before it moves a stream. A deletion of the basin that has begun
    /// meanwhile can remove a claim before its stream, whose records must not return.
    pub(super) const fn recheck_basin(&mut self) {
        self.must_recheck_basin = true;
    }

    /// Adds a stream of the class shard. `owner` is the group that owns its name, if the basin exists.
    pub(super) fn add(&mut self, stream: StreamInfo, owner: Option<GroupId>) {
        if let Some(owner) = owner {
            self.queries.entry(owner).or_default().push(stream.name.clone());
        }
        self.unclaimed.insert(stream.name, stream.created_at_ms);
    }

    /// Returns the next request, or `None` if the check is complete.
    pub(super) fn next_op(&self) -> Option<Op> {
        let Self { class, basin_id, .. } = *self;
        if let Some((group, names)) = self.queries.first_key_value() {
            let query = GroupQuery::Claims { class, basin_id, names: names.clone() };
            return Some(Op::QueryGroup { group: *group, query });
        }
        let (stream, created_ms) = self.unclaimed.first_key_value()?;
        if self.must_recheck_basin {
            return Some(Op::QueryGroup { group: GroupId::METADATA, query: GroupQuery::Basin(basin_id) });
        }
        let former = Box::new(FormerName { basin_id, basin: self.basin.clone(), stream: stream.clone() });
        Some(Op::Class { group: class, request: ClassRequest::SetAside { former, created_ms: *created_ms } })
    }

    /// Handles the reply to [`Self::next_op`]. Returns the new name of the stream that it has set aside, if any.
    pub(super) fn on_reply(&mut self, reply: Reply) -> Option<StreamName> {
        if self.queries.is_empty() && std::mem::take(&mut self.must_recheck_basin) {
            // Group 0 purges a basin only after the class shards have dropped it.
            if matches!(reply, Reply::Basin(info, _) if info.deleted_at_ms.is_some()) {
                self.unclaimed.clear();
            }
            return None;
        }
        let Reply::Streams(mut rows, _) = reply else { unreachable!("unexpected reply in a claim check: {reply:?}") };
        if self.queries.pop_first().is_some() {
            for claim in rows {
                self.unclaimed.remove(&claim.name);
            }
            return None;
        }
        self.unclaimed.pop_first();
        rows.pop().map(|row| row.name)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::{BasinInfo, StreamId};

    use super::*;
    use crate::event::Provision;
    use crate::stream::state::Stream;

    #[test]
    fn a_stream_without_a_claim_stays_if_its_basin_is_being_deleted() {
        for deleted_at_ms in [None, Some(1)] {
            let basin = BasinInfo::new(BasinId(1), "test-basin".try_into().expect("valid"), 0);
            let stream = Stream::new(StreamId(1), basin.id, "s".try_into().expect("valid"), Arc::default(), 0);
            let mut check = ClaimCheck::new(GroupId::STANDARD, basin.id, Some(basin.name.clone()));
            check.recheck_basin();
            check.add(stream.info(), Some(GroupId(1)));
            check.on_reply(Reply::Streams(Vec::new(), false));
            assert!(matches!(check.next_op(), Some(Op::QueryGroup { query: GroupQuery::Basin(_), .. })));
            check.on_reply(Reply::Basin(BasinInfo { deleted_at_ms, ..basin }, Provision::Noop));
            assert_eq!(matches!(check.next_op(), Some(Op::Class { .. })), deleted_at_ms.is_none());
        }
    }
}
