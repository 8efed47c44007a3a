//! Requests that change nothing: reads of records, reads on followers, the description of a stream, and backups.

mod backup;
mod describe;
mod follower_read;
mod read;
