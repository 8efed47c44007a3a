//! Appends to two streams, and processes both with one consumer.
//!
//! Start a server, and run `cargo run -p millrace-client --example quick_start`. Set `MILLRACE_ENDPOINT` to the
//! server's URL unless it is the default.

use std::env;

use millrace_client::{
    BasinConfig, Batch, Client, ConsumerStart, HandlerError, ProducerOptions, RunOptions, StreamConfig,
};
use tokio::sync::Semaphore;

/// Counts the printed records, so that the example can end.
static PRINTED: Semaphore = Semaphore::const_new(0);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = env::var("MILLRACE_ENDPOINT").unwrap_or_else(|_| "http://127.0.0.1:8080".to_owned());
    let basin = Client::new(&endpoint)?.ensure_basin("quick-start", BasinConfig::default()).await?;
    for name in ["rooms/lobby", "rooms/kitchen"] {
        basin.ensure_stream(name, StreamConfig::default()).await?;
    }
    basin.create_consumer("printer", "rooms/", ConsumerStart::Earliest).await?;

    let ack = basin.stream("rooms/lobby").append(["hello"]).await?;
    println!("appended at {}", ack.start.seq_num);

    let producer = basin.stream("rooms/kitchen").producer(ProducerOptions::default());
    for number in 1..=3 {
        producer.send(format!("message {number}")).await?;
    }
    producer.close().await?;

    // A service would stop at a signal instead, with `tokio::signal::ctrl_c()`.
    let stop = PRINTED.acquire_many(4);
    basin.run(RunOptions::new("printer").concurrency(8), print, stop).await?;
    Ok(())
}

async fn print(batch: Batch) -> Result<(), HandlerError> {
    for record in &batch.records {
        println!("{} {} {}", batch.stream, record.seq_num, str::from_utf8(&record.body)?);
    }
    PRINTED.add_permits(batch.records.len());
    Ok(())
}
