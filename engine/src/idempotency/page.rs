//! A page of a group's idempotency keys, in a checkpoint or a snapshot.
//!
//! ```text
//! page  group u32 | number of the first key u64 | ages | count u32 | key*
//! ```

use model::GroupId;

use crate::format::codec::{Malformed, Reader, Writer};
use crate::idempotency::expiry::KeyAges;
use crate::idempotency::stored_key::StoredKey;

/// Consecutive keys. A page without keys still states the number of the next one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyPage {
    pub(crate) group: GroupId,
    /// The number of the first key. If the previous page ends earlier, all keys before this one have expired.
    pub(super) first: u64,
    /// The ages of all keys of the group.
    pub(super) ages: KeyAges,
    pub(super) keys: Vec<StoredKey>,
}

impl KeyPage {
    /// Returns the number after that of the last key.
    pub(crate) const fn end(&self) -> u64 {
        self.first + self.keys.len() as u64
    }

    pub(crate) fn encode(&self) -> Writer {
        let mut w = Writer::new();
        self.ages.encode(w.u32(self.group.0).u64(self.first));
        w.u32(u32::try_from(self.keys.len()).expect("a page has few keys"));
        self.keys.iter().for_each(|key| key.encode(&mut w));
        w
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let group = GroupId(r.u32()?);
        let first = r.u64()?;
        let ages = KeyAges::decode(r)?;
        let count = r.u32()?;
        first.checked_add(count.into()).ok_or(Malformed)?;
        let keys = (0..count).map(|_| StoredKey::decode(r)).collect::<Result<_, _>>()?;
        Ok(Self { group, first, ages, keys })
    }
}
