//! Verifies that a base catalog and a delta describe exactly the state of their group, for tests and the simulator.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::{FeatureLevel, StreamId};
use tiering::catalogs::base_names;

use crate::format::catalog;
use crate::format::codec::Writer;
use crate::shard::checkpoint::Checkpointer;
use crate::shard::checkpoint::delta::DeltaCursor;
use crate::shard::checkpoint::delta::apply::{CATALOG_FORMAT, apply_delta};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::groups::group::Group;
use crate::shard::step_budget::StepBudget;
use crate::shard::tier::Tier;
use crate::shard::tier::catalog::base::{BaseCatalog, has_recorded_all_changes};
use crate::stream::checkpoint_row::put_row_without_index;
use crate::stream::state::Stream;

impl Tier {
    /// See [`Shard::check_catalog_delta`](crate::shard::Shard::check_catalog_delta).
    pub(crate) fn check_catalog_delta(
        &self,
        cx: &Context,
        groups: &Groups,
        checkpointer: &Checkpointer,
        read: impl Fn(&str) -> Option<Bytes>,
    ) -> Result<(), String> {
        let Some(group) = self.cataloged_slot().and_then(|slot| groups.get(slot)) else { return Ok(()) };
        let is_usable = |base: &&BaseCatalog| {
            base.bytes.is_some() && groups.leads_in(cx, group.slot, base.term) && has_recorded_all_changes(group)
        };
        let Some(base) = self.per_group[group.slot].base_catalog.as_ref().filter(is_usable) else { return Ok(()) };
        // A later leader may have deleted it, and a test may have corrupted it.
        let [name, _] = base_names(group.id, base.index, base.term);
        let is_intact = |bytes: &Bytes| (CATALOG_FORMAT.summarize)(bytes).is_some();
        let Some(stored) = read(&name).filter(is_intact) else { return Ok(()) };

        let catalog = apply_delta(&stored, &encode_delta(cx, checkpointer, group, base));
        let catalog = catalog.map_err(|input| format!("a delta does not apply to {name}: bad {input:?}"))?;
        let page = catalog::open(&catalog).and_then(|(_, pieces)| SnapshotPage::decode(pieces, group.id));
        let page = page.map_err(|_| format!("a delta makes {name} corrupt"))?;
        find_difference(page, group).map_or(Ok(()), |part| Err(format!("{name} and its delta have the wrong {part}")))
    }
}

fn encode_delta(cx: &Context, checkpointer: &Checkpointer, group: &Group, base: &BaseCatalog) -> Bytes {
    let level = group.feature_level(cx);
    let source = base.delta_source(group, level);
    let mut pieces = Vec::new();
    let mut cursor = Some(DeltaCursor::start(checkpointer, group));
    while let Some(from) = cursor {
        let (page, next) = source.encode_page(&mut StepBudget::default(), from);
        pieces.extend_from_slice(&page);
        cursor = next;
    }
    catalog::wrap(&pieces, cx.config.deployment(level), group.id, group.applied_index)
}

/// Returns the first part in which a catalog differs from the state of a group.
fn find_difference(mut catalog: SnapshotPage, group: &Group) -> Option<&'static str> {
    let applied = &group.applied;
    let streams = encode_rows(applied.streams.streams_from_slot(0).map(|(_, stream)| stream));
    let keyed_rows = applied.keyed_rows.after(None).map(|(key, value)| (key.clone(), Some(value.clone())));
    catalog.keyed_rows.sort();
    if catalog.rows.len() != streams.len() || encode_rows(catalog.rows.iter().map(|(_, row)| &**row)) != streams {
        Some("streams")
    } else if !keyed_rows.eq(catalog.keyed_rows) {
        Some("keyed rows")
    } else if !applied.tiered.chunks.iter().eq(&catalog.chunks) || applied.tiered.up_to != catalog.tiered_up_to {
        Some("chunks")
    } else {
        None
    }
}

fn encode_rows<'a>(streams: impl Iterator<Item = &'a Stream>) -> BTreeMap<StreamId, Vec<u8>> {
    let encode = |stream: &Stream| {
        let mut w = Writer::new();
        put_row_without_index(&mut w, stream, FeatureLevel::LATEST);
        (stream.id, w.finish())
    };
    streams.map(encode).collect()
}
