//! Recovery from the local log, restore from the tier, and offline inspection.

pub(crate) mod inspect;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod restore;
