//! Tests of the group coordinator through its public interface.

mod bounds;
mod consumer_protocol;
mod consumers;
mod eviction;
mod failover;
mod harness;
mod membership;
mod migration;
mod offsets;
mod properties;
mod static_members;
mod stored_rows;
mod transactions;
