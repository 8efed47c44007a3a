//! Decodes one page of a snapshot or catalog, which consists of checkpoint pieces.

use model::GroupId;
use tiering::Chunk;

use crate::event::{BasinInfo, TokenChange};
use crate::format::checkpoint::{GroupRow, PieceKind, next_piece};
use crate::format::codec::{Malformed, Reader};
use crate::format::keyed_rows::RowChange;
use crate::idempotency::page::KeyPage;
use crate::shard::checkpoint::keyed_rows::get_keyed_rows;
use crate::shard::checkpoint::load::{get_basin_rows, get_rows, get_tiered, get_tokens};
use crate::stream::state::Stream;

/// A decoded page of a snapshot.
#[derive(Default)]
pub(crate) struct SnapshotPage {
    pub(crate) group: Option<GroupRow>,
    pub(crate) last_basin_id: u64,
    /// The last basin ID when the first basins were encoded. Every basin up to this ID is included unless it was
    /// deleted.
    pub(crate) known_basin_id: Option<u64>,
    pub(crate) basins: Vec<(BasinInfo, Option<u64>)>,
    pub(crate) tokens: Vec<TokenChange>,
    pub(crate) rows: Vec<(u64, Box<Stream>)>,
    pub(crate) keyed_rows: Vec<RowChange>,
    pub(crate) keys: Option<KeyPage>,
    pub(crate) tiered_up_to: u64,
    pub(crate) chunks: Vec<Chunk>,
}

impl SnapshotPage {
    pub(crate) fn decode(pieces: &[u8], group: GroupId) -> Result<Self, Malformed> {
        let mut page = Self::default();
        let mut r = Reader::new(pieces);
        while !r.is_empty() {
            let (kind, payload) = next_piece(&mut r)?;
            let mut p = Reader::new(payload);
            if kind == PieceKind::Group as u8 {
                page.group = Some(GroupRow::decode(payload)?).filter(|row| row.id == group);
                continue;
            }
            if kind == PieceKind::Tiered as u8 {
                (_, page.tiered_up_to, page.chunks) = get_tiered(&mut p)?;
            } else if kind == PieceKind::Basins as u8 {
                let _basins_index = p.u64()?;
                page.last_basin_id = p.u64()?;
                page.known_basin_id.get_or_insert(page.last_basin_id);
                page.basins.extend(get_basin_rows(&mut p)?);
            } else if kind == PieceKind::Tokens as u8 {
                get_tokens(&mut p, &mut page.tokens)?;
            } else if kind == PieceKind::KeyedRows as u8 {
                let (row_group, rows) = get_keyed_rows(&mut p)?;
                page.keyed_rows.extend((row_group == group).then_some(rows).ok_or(Malformed)?);
            } else if kind == PieceKind::IdempotencyKeys as u8 {
                let keys = KeyPage::decode(&mut p)?;
                page.keys = Some((keys.group == group).then_some(keys).ok_or(Malformed)?);
            } else if kind == PieceKind::Rows as u8 {
                let mut rows = Vec::new();
                get_rows(&mut p, &mut rows)?;
                let is_ours =
                    rows.iter().all(|(row_group, _, row)| *row_group == group && row.index.entries().is_empty());
                if !is_ours {
                    return Err(Malformed);
                }
                page.rows.extend(rows.into_iter().map(|(_, as_of, row)| (as_of, row)));
            } else {
                return Err(Malformed);
            }
            // No checksum covers the kind, and the start of a payload can be valid for another kind.
            if !p.is_empty() {
                return Err(Malformed);
            }
        }
        Ok(page)
    }
}
