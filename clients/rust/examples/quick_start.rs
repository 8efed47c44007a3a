//! Appends to two streams, and follows both with one subscription.
//!
//! Start a server, and run `cargo run -p millrace-client --example quick_start`. Set `MILLRACE_ENDPOINT` to the
//! server's URL unless it is the default.

use std::env;

use millrace_client::{BasinConfig, Client, ProducerOptions, StreamConfig, SubscribeOptions};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = env::var("MILLRACE_ENDPOINT").unwrap_or_else(|_| "http://127.0.0.1:8080".to_owned());
    let basin = Client::new(&endpoint)?.ensure_basin("quick-start", BasinConfig::default()).await?;
    for name in ["rooms/lobby", "rooms/kitchen"] {
        basin.ensure_stream(name, StreamConfig::default()).await?;
    }
    let mut subscription = basin.subscribe(SubscribeOptions::prefix("rooms/")).await?;

    let ack = basin.stream("rooms/lobby").append(["hello"]).await?;
    println!("appended at {}", ack.start.seq_num);

    let producer = basin.stream("rooms/kitchen").producer(ProducerOptions::default());
    for number in 1..=3 {
        producer.send(format!("message {number}")).await?;
    }
    producer.close().await?;

    let mut received = 0;
    while received < 4 {
        let event = subscription.recv().await?;
        for record in event.records() {
            println!("{} {} {}", event.stream, record.seq_num, String::from_utf8_lossy(&record.body));
            received += 1;
        }
    }
    Ok(())
}
