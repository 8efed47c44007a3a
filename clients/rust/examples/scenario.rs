//! The driver of the fault tests. The Go client has a program with the same interface.
//!
//! `scenario MODE --endpoints URL[,URL] --basin B [OPTIONS]`
//!
//! The options are `--stream S`, `--consumer C`, `--token T`, `--token-file FILE`, which is read for each request,
//! `--ca FILE`, `--retry-secs N` and `--no-routing`.
//!
//! | Mode | Action | Output |
//! |---|---|---|
//! | `produce` | Sends each input line through a producer | `ack SEQ_NUM BODY` |
//! | `append` | Sends each input line in a unary append | `ack SEQ_NUM BODY` |
//! | `read` | Follows the stream from its start | `record STREAM SEQ_NUM BODY` |
//! | `subscribe` | Follows the consumer or all streams, and acknowledges each event | `ready`, then `record` lines |
//! | `lease` | Holds the stream's lease | `token TOKEN`, and `lost` if it is lost |
//!
//! Each mode ends when its input does. An error prints `error no_effect|unknown CODE MESSAGE`, and exits with status 1.
//! The client's log goes to standard error.

use std::collections::HashMap;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs, io, thread};

use millrace_client::{
    BasinClient, Client, LeaseOptions, Outcome, ProducerOptions, Result, SequencedRecord, Start, StreamClient,
    SubscribeOptions, Tls,
};
use tokio::sync::mpsc::{self, Receiver};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let mut arguments = env::args().skip(1);
    let mode = arguments.next().ok_or(USAGE)?;
    let mut flags = HashMap::new();
    while let Some(name) = arguments.next() {
        let value = match name.as_str() {
            "--no-routing" => String::new(),
            name if FLAGS_WITH_VALUE.contains(&name) => arguments.next().ok_or(USAGE)?,
            _ => return Err(USAGE.into()),
        };
        flags.insert(name, value);
    }
    let flag = |name: &str| flags.get(name).map_or("", String::as_str);
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();
    let basin = build_client(&flags)?.basin(flag("--basin"));
    let stream = basin.stream(flag("--stream"));
    let lines = read_lines();
    let result = match mode.as_str() {
        "produce" => produce(stream, lines).await,
        "append" => append(stream, lines).await,
        "read" => read(stream, lines).await,
        "subscribe" => subscribe(basin, flag("--consumer"), lines).await,
        "lease" => lease(stream, lines).await,
        _ => return Err(USAGE.into()),
    };
    let Err(error) = result else { return Ok(ExitCode::SUCCESS) };
    let outcome = if error.outcome() == Outcome::NoEffect { "no_effect" } else { "unknown" };
    println!("error {outcome} {} {}", error.code(), error.message());
    Ok(ExitCode::FAILURE)
}

fn build_client(flags: &HashMap<String, String>) -> Result<Client, Box<dyn std::error::Error>> {
    let mut builder = Client::builder(flags.get("--endpoints").ok_or(USAGE)?.split(','));
    if let Some(token) = flags.get("--token") {
        builder = builder.token(token);
    }
    if let Some(path) = flags.get("--token-file").cloned() {
        builder = builder.token_source(move || std::future::ready(fs::read_to_string(&path)));
    }
    if let Some(path) = flags.get("--ca") {
        builder = builder.tls(Tls::new(Some(path.as_ref()))?);
    }
    if let Some(seconds) = flags.get("--retry-secs") {
        builder = builder.retry_time(Duration::from_secs(seconds.parse()?));
    }
    Ok(builder.routing(!flags.contains_key("--no-routing")).build()?)
}

async fn produce(stream: StreamClient, mut lines: Receiver<String>) -> Result<()> {
    let producer = stream.producer(ProducerOptions::default());
    let (tickets, mut pending) = mpsc::unbounded_channel();
    // Only `print` fails, so that the error is that of the first record without an acknowledgement.
    let send = async move {
        while let Some(line) = lines.recv().await {
            drop(tickets.send((producer.send(line.clone()).await, line)));
        }
        Ok(producer)
    };
    let print = async {
        while let Some((ticket, line)) = pending.recv().await {
            println!("ack {} {line}", ticket?.await?.seq_num);
        }
        Result::<()>::Ok(())
    };
    let (producer, ()) = tokio::try_join!(send, print)?;
    producer.close().await
}

async fn append(stream: StreamClient, mut lines: Receiver<String>) -> Result<()> {
    while let Some(line) = lines.recv().await {
        let ack = stream.append([line.clone()]).await?;
        println!("ack {} {line}", ack.start.seq_num);
    }
    Ok(())
}

async fn read(stream: StreamClient, mut lines: Receiver<String>) -> Result<()> {
    let mut reader = stream.reader(Start::SeqNum(0).into());
    loop {
        tokio::select! {
            () = end_of_input(&mut lines) => return Ok(()),
            batch = reader.next() => match batch? {
                Some(batch) => print_records(stream.name(), &batch.records),
                None => return Ok(()),
            },
        }
    }
}

async fn subscribe(basin: BasinClient, consumer: &str, mut lines: Receiver<String>) -> Result<()> {
    let options = if consumer.is_empty() { SubscribeOptions::prefix("") } else { SubscribeOptions::consumer(consumer) };
    let mut subscription = basin.subscribe(options).await?;
    println!("ready");
    loop {
        let event = tokio::select! {
            () = end_of_input(&mut lines) => break,
            event = subscription.recv() => event?,
        };
        print_records(&event.stream, event.records());
        subscription.ack(&event);
    }
    subscription.close().await
}

async fn lease(stream: StreamClient, mut lines: Receiver<String>) -> Result<()> {
    let lease = stream.acquire_lease(LeaseOptions::new("scenario", Duration::from_secs(3))).await?;
    println!("token {}", lease.token());
    tokio::select! {
        () = end_of_input(&mut lines) => lease.release().await?,
        _ = lease.lost() => println!("lost"),
    }
    Ok(())
}

fn print_records(stream: &str, records: &[SequencedRecord]) {
    for record in records {
        println!("record {stream} {} {}", record.seq_num, String::from_utf8_lossy(&record.body));
    }
}

/// Reads the input on its own thread, which does not delay the exit.
fn read_lines() -> Receiver<String> {
    let (sender, lines) = mpsc::channel(1024);
    thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line)));
    lines
}

async fn end_of_input(lines: &mut Receiver<String>) {
    while lines.recv().await.is_some() {}
}

const FLAGS_WITH_VALUE: [&str; 8] =
    ["--endpoints", "--basin", "--stream", "--consumer", "--token", "--token-file", "--ca", "--retry-secs"];
const USAGE: &str = "usage: scenario produce|append|read|subscribe|lease --endpoints URL[,URL] --basin B [OPTIONS]";
