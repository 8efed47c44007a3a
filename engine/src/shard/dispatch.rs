//! The methods of `Dispatcher`, which handle each event by calling the shard's components in the right order.
//!
//! `events` is the entry point, and `timer` starts periodic work. The other modules have one subject each.
//! An append passes through `writes`. No component imports anything from here.

mod consumers;
mod corruption;
mod events;
mod history;
mod hosting;
mod reads;
mod replication;
mod resources;
mod status;
mod storage;
mod timer;
mod writes;
