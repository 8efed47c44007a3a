//! Records that fail their checksum. `read_repair` finds an intact copy for a read, `repair` replaces the corrupt one,
//! and `mark_lost` gives up records that have no intact copy.

mod chunk_repair;
mod mark_lost;
mod read_repair;
mod rebuild;
mod repair;
mod supplement;
mod verification;
