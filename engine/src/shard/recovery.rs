//! Recovery from the local log, restore from the tier, adoption of the tier by a survivor, and offline inspection.

mod adoption;
pub(crate) mod formats;
mod history_check;
pub(crate) mod inspect;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod restore;
