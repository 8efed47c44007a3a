//! The commands that append and read records.

pub(crate) mod append;
mod command_record;
pub(crate) mod fence;
pub(crate) mod flags;
mod input;
mod json_lines;
mod outage;
pub(crate) mod peek;
mod pipe_acks;
mod printer;
pub(crate) mod read;
pub(crate) mod subscribe;
pub(crate) mod trim;
