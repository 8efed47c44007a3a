//! The lost-and-found basin, which has the Standard and Express streams that a rewind has left without their names
//! (docs/contributors/design/recovery.md#streams-without-a-claim).
//!
//! Such a stream is *set aside*: it stays in its class shard, but moves to this basin. The basin is in no directory,
//! and its streams have no claims, because each name states the class shard:
//!
//! ```text
//! standard/17/my-basin.3/chat      CLASS SHARD / GENERATION / BASIN . BASIN ID / STREAM
//! ```

use crate::limits::STREAM_NAME_BYTES_MAX;
use crate::{BasinId, BasinInfo, BasinName, GroupId, Operation, StreamName};

/// The name of the basin. Clients cannot create a basin with this name.
pub const BASIN: &str = "millrace-lost-found";
/// The ID of the basin. No deployment allocates as many IDs, although each rewind skips 2^32.
pub const BASIN_ID: BasinId = BasinId(1 << 62);

/// The place of a stream before it was set aside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerName {
    /// The ID of its basin.
    pub basin_id: BasinId,
    /// The name of its basin, unless the rewind has lost that basin.
    pub basin: Option<BasinName>,
    /// Its name. The end of a very long one is cut off.
    pub stream: StreamName,
}

impl FormerName {
    /// Returns the name in the lost-and-found basin. The `generation` of the stream's ID makes it unique.
    ///
    /// # Panics
    ///
    /// If `class` is not a class group.
    #[must_use]
    pub fn set_aside(&self, class: GroupId, generation: u32) -> StreamName {
        let class = class.class_name().expect("only class shards set streams aside");
        let basin = self.basin.as_ref().map_or("", BasinName::as_str);
        let name = format!("{class}/{generation}/{basin}.{}/{}", self.basin_id.0, self.stream);
        StreamName::try_from(&name[..name.floor_char_boundary(STREAM_NAME_BYTES_MAX)]).expect("its parts are valid")
    }

    /// Parses the result of [`Self::set_aside`].
    #[must_use]
    pub fn parse(name: &StreamName) -> Option<Self> {
        let mut parts = name.as_str().splitn(4, '/').skip(2);
        let (basin, basin_id) = parts.next()?.split_once('.')?;
        Some(Self {
            basin_id: BasinId(basin_id.parse().ok()?),
            basin: BasinName::try_from(basin).ok(),
            stream: StreamName::try_from(parts.next()?).ok()?,
        })
    }
}

/// Returns the basin.
#[must_use]
pub fn basin() -> BasinInfo {
    BasinInfo::new(BASIN_ID, BasinName::try_from(BASIN).expect("a valid name"), 0)
}

/// Splits a name of the form `BASIN@NAME`. A reader thus supplies the name of a lost basin, to which the encrypted
/// records of its streams are bound.
#[must_use]
pub fn split_supplied_basin(name: &StreamName) -> Option<(BasinName, StreamName)> {
    let (basin, rest) = name.as_str().split_once('@')?;
    BasinName::try_from(basin).ok().zip(StreamName::try_from(rest).ok())
}

/// Returns the class shard that a name in the basin states.
#[must_use]
pub fn group_of(name: &StreamName) -> Option<GroupId> {
    GroupId::from_class_name(name.as_str().split_once('/')?.0)
}

/// Returns true if a request that needs one of `operations` finds the lost-and-found basin under the name `basin`.
/// Nothing can be added to that basin, or be consumed from it.
#[must_use]
pub fn is_addressed(operations: &[Operation], basin: &BasinName) -> bool {
    use Operation::{CheckTail, DeleteStream, GetStreamConfig, ListStreams, Read, ReconfigureStream};
    matches!(operations, [ListStreams | Read | CheckTail | GetStreamConfig | ReconfigureStream | DeleteStream])
        && basin.as_str() == BASIN
}

#[cfg(test)]
mod tests {
    use super::*;

    fn former(basin: Option<&str>, stream: &str) -> FormerName {
        let basin = basin.map(|name| name.try_into().expect("valid"));
        FormerName { basin_id: BasinId(3), basin, stream: stream.try_into().expect("valid") }
    }

    #[test]
    fn a_name_states_the_class_shard_and_the_former_name() {
        for (basin, expected) in [(Some("my-basin"), "standard/17/my-basin.3/a/b.c"), (None, "standard/17/.3/a/b.c")] {
            let name = former(basin, "a/b.c").set_aside(GroupId::STANDARD, 17);
            assert_eq!(name.as_str(), expected);
            assert_eq!(group_of(&name), Some(GroupId::STANDARD));
            assert_eq!(FormerName::parse(&name), Some(former(basin, "a/b.c")));
        }
    }

    #[test]
    fn a_long_name_is_cut_between_two_characters() {
        let name = former(None, &"\u{65e5}".repeat(170)).set_aside(GroupId::EXPRESS, 1);
        assert_eq!(name.as_str(), format!("express/1/.3/{}", "\u{65e5}".repeat(166)));
    }
}
