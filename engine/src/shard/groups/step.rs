//! The context that a shard passes to its components while it handles one event.

use crate::event::{Effects, Now};
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::log::Log;

/// The context of one step: the two lowest components of the shard, the time, and the output.
///
/// The methods that stage an operation belong to this type, because they change a group and the log together.
#[derive(Debug)]
pub(crate) struct Step<'a> {
    pub(crate) cx: &'a mut Context,
    pub(crate) log: &'a mut Log,
    pub(crate) groups: &'a mut Groups,
    /// The time at which the event was delivered. It does not advance during the step.
    pub(crate) now: Now,
    pub(crate) effects: &'a mut Effects,
}
