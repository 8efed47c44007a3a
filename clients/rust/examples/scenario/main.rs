//! The driver of the fault tests. The Go client has a program with the same interface.
//!
//! `scenario MODE --endpoints URL[,URL] --basin B [OPTIONS]`
//!
//! The options are `--stream S`, `--consumer C`, `--token T`, `--token-file FILE`, which is read for each request,
//! `--ca FILE`, `--retry-secs N`, `--silence-ms N`, `--no-routing` and `--log-attempts`. The mode `run` also has
//! `--concurrency N`, `--record-ms N`, `--commit-timeout-secs N`, `--job-secs N`, `--batch-records-max N`,
//! `--gate FILE` and `--name NAME`.
//!
//! | Mode | Action | Output |
//! |---|---|---|
//! | `produce` | Sends each input line through a producer | `ack SEQ_NUM BODY` |
//! | `abandon` | Sends all input lines through a producer, and exits without closing it | None |
//! | `append` | Sends each input line in its own append | `ack SEQ_NUM BODY` |
//! | `read` | Follows the stream from its start | `record STREAM SEQ_NUM BODY` |
//! | `subscribe` | Follows the consumer or all streams, and acknowledges each event | `ready`, then `record` lines |
//! | `run` | Runs a handler | `ready`, then `start` or `record`, and `STREAM SEQ_NUM ATTEMPT UNIX_MS BODY` |
//! | `lease` | Holds the stream's lease | `token TOKEN`, and `lost` if it is lost |
//! | `mixed` | Reads, subscribes and waits for the lease, all at once | That of the three modes |
//! | `calls` | Starts a concurrent append, producer or retry for each command | `ack`, `failed` or `cancelled` |
//! | `manage` | Lists, describes, changes or deletes a resource for each command | `ok` or `failed` |
//!
//! Each mode ends when its input does. An error prints `error no_effect|unknown CODE MESSAGE`, and exits with status 1.
//! The client's log goes to standard error. SIGTERM also ends `run`.
//!
//! The handler of `run` prints `record` for each record that it has handled. If the body is one of these commands, it
//! first prints `start`, with the retry cause and the batch's number of records before the body. The mode `subscribe`
//! obeys only `fail`.
//!
//! | Body | Action |
//! |---|---|
//! | `fail:N` | Fails up to attempt N |
//! | `retry:N:MS` | Fails up to attempt N, with a delay of MS milliseconds |
//! | `panic:N` | Panics up to attempt N |
//! | `crash:N` | Exits with status 3 up to attempt N |
//! | `sleep:MS` | Sleeps for MS milliseconds |
//! | `gate:MS` | Waits until the file of `--gate` exists, and checks that every MS milliseconds |

mod calls;
mod manage;

use std::collections::HashMap;
use std::num::ParseIntError;
use std::path::Path;
use std::process::{self, ExitCode};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{env, fs, io, mem, thread};

use millrace_client::{
    Attempt, BasinClient, Batch, Client, HandlerError, LeaseOptions, ProducerOptions, Result, RetryCause, RetryLater,
    RunOptions, SequencedRecord, SignedOut, Start, StreamClient, SubscribeOptions, Tls,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::sleep;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let mut arguments = env::args().skip(1);
    let mode = arguments.next().ok_or(USAGE)?;
    let mut flags = HashMap::new();
    while let Some(name) = arguments.next() {
        let value = match name.as_str() {
            "--no-routing" | "--log-attempts" => String::new(),
            name if FLAGS_WITH_VALUE.contains(&name) => arguments.next().ok_or(USAGE)?,
            _ => return Err(USAGE.into()),
        };
        flags.insert(name, value);
    }
    let flag = |name: &str| flags.get(name).map_or("", String::as_str);
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();
    let client = build_client(&flags)?;
    let basin = client.basin(flag("--basin"));
    let stream = basin.stream(flag("--stream"));
    let lines = read_lines();
    let result = match mode.as_str() {
        "produce" => produce(stream, lines).await,
        "abandon" => abandon(stream, lines).await,
        "append" => append(stream, lines).await,
        "read" => read(stream, lines).await,
        "subscribe" => subscribe(basin, flag("--consumer"), lines).await,
        "run" => {
            let record_time = Duration::from_millis(number(&flags, "--record-ms")?);
            let script = Script { record_time, gate: Path::new(flag("--gate")).into() };
            let options = run_options(&flags)?;
            let terminated = signal(SignalKind::terminate())?;
            run(basin, options, script, lines, terminated).await
        }
        "lease" => lease(stream, Duration::ZERO, lines).await,
        "mixed" => Box::pin(mixed(basin, stream, lines)).await,
        "manage" => manage::run(client, basin, lines).await.map(Ok)?,
        "calls" => calls::run(client, basin, lines).await.map(Ok)?,
        _ => return Err(USAGE.into()),
    };
    let Err(error) = result else { return Ok(ExitCode::SUCCESS) };
    println!("error {} {} {}", calls::outcome(&error), error.code(), error.message());
    Ok(ExitCode::FAILURE)
}

fn build_client(flags: &HashMap<String, String>) -> Result<Client, Box<dyn std::error::Error>> {
    let mut builder = Client::builder(flags.get("--endpoints").ok_or(USAGE)?.split(','));
    if let Some(token) = flags.get("--token") {
        builder = builder.token(token);
    }
    if let Some(path) = flags.get("--token-file").cloned() {
        builder = builder.token_source(move || {
            let own = calls::TOKEN.try_with(Clone::clone).ok().flatten();
            std::future::ready(own.map_or_else(|| read_token(&path), Ok))
        });
    }
    if let Some(path) = flags.get("--ca") {
        builder = builder.tls(Tls::new(Some(path.as_ref()))?);
    }
    if let Some(seconds) = flags.get("--retry-secs") {
        builder = builder.retry_time(Duration::from_secs(seconds.parse()?));
    }
    if let Some(millis) = flags.get("--silence-ms") {
        builder = builder.silence_time(Duration::from_millis(millis.parse()?));
    }
    if flags.contains_key("--log-attempts") {
        builder = builder.on_attempt(log_attempt);
    }
    Ok(builder.routing(!flags.contains_key("--no-routing")).build()?)
}

fn log_attempt(attempt: &Attempt) {
    let id = calls::ID.try_with(Clone::clone).unwrap_or_default();
    let names = [&attempt.basin, &attempt.stream, &attempt.node].map(|name| name.as_deref().unwrap_or_default());
    let result = match &attempt.error {
        Some(error) => format!("{}/{}", calls::outcome(error), error.code()),
        None => "ok".to_owned(),
    };
    let start = attempt.start.duration_since(UNIX_EPOCH).unwrap_or_default();
    let times = [start, attempt.duration, attempt.queue_time].map(|time| time.as_micros().to_string());
    eprintln!("attempt,{id},{},{},{result},{}", attempt.operation, names.join(","), times.join(","));
}

fn read_token(path: &str) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
    let token = fs::read_to_string(path)?;
    if token == "signed out" { Err(SignedOut.into()) } else { Ok(token) }
}

fn run_options(flags: &HashMap<String, String>) -> Result<RunOptions, Box<dyn std::error::Error>> {
    let concurrency = u32::try_from(number(flags, "--concurrency")?)?;
    let mut options = RunOptions::new(flags.get("--consumer").ok_or(USAGE)?).concurrency(concurrency);
    if let Some(name) = flags.get("--name") {
        options = options.member_name(name);
    }
    if let seconds @ 1.. = number(flags, "--commit-timeout-secs")? {
        options = options.commit_timeout(Duration::from_secs(seconds));
    }
    if let seconds @ 1.. = number(flags, "--job-secs")? {
        options = options.job_time_max(Duration::from_secs(seconds));
    }
    if let limit @ 1.. = number(flags, "--batch-records-max")? {
        options = options.batch_records_max(usize::try_from(limit)?);
    }
    Ok(options)
}

/// Returns the value of a flag, or 0 if it is absent.
fn number(flags: &HashMap<String, String>, name: &str) -> Result<u64, ParseIntError> {
    flags.get(name).map_or(Ok(0), |text| text.parse())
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

async fn abandon(stream: StreamClient, mut lines: Receiver<String>) -> Result<()> {
    let mut bodies = Vec::new();
    while let Some(line) = lines.recv().await {
        bodies.push(line);
    }
    let producer = stream.producer(ProducerOptions::default());
    for body in bodies {
        producer.send(body).await?;
    }
    Ok(())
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
        let mut commands = event.records().iter().filter_map(Command::parse);
        if commands.any(|command| matches!(command, Command::Fail { attempts } if event.attempt <= attempts)) {
            subscription.fail(&event, FAILURE_REASON, None);
            continue;
        }
        print_records(&event.stream, event.records());
        subscription.ack(&event);
    }
    subscription.close().await
}

/// The flags that control the handler of `run`.
#[derive(Clone)]
struct Script {
    record_time: Duration,
    gate: Arc<Path>,
}

async fn run(
    basin: BasinClient,
    options: RunOptions,
    script: Script,
    mut lines: Receiver<String>,
    mut terminated: Signal,
) -> Result<()> {
    let stop = async {
        tokio::select! {
            () = end_of_input(&mut lines) => {}
            _ = terminated.recv() => {}
        }
    };
    println!("ready");
    basin.run(options, move |batch| handle(batch, script.clone()), stop).await
}

async fn handle(batch: Batch, Script { record_time, gate }: Script) -> Result<(), HandlerError> {
    if batch.missed > 0 {
        println!("missed {} {} {}", batch.stream, batch.missed, batch.records.len());
        if batch.stream == "fail" {
            return Err(FAILURE_REASON.into());
        }
    }
    // Lines are collected for speed, but printed before anything that can end the handler.
    let mut output = String::new();
    for record in &batch.records {
        let command = Command::parse(record);
        if command.is_some() {
            let cause = batch.retry_cause.map_or("none", RetryCause::name);
            let details = format!("{cause} {} {} ", batch.records.len(), batch.failures);
            output += &handler_line("start", &batch, record, &details);
        }
        if command.is_some() || !record_time.is_zero() {
            print!("{}", mem::take(&mut output));
        }
        if !record_time.is_zero() {
            sleep(record_time).await;
        }
        if let Some(command) = command {
            command.obey(batch.attempt, &gate).await?;
        }
        output += &handler_line("record", &batch, record, "");
    }
    print!("{output}");
    Ok(())
}

fn handler_line(word: &str, batch: &Batch, record: &SequencedRecord, details: &str) -> String {
    let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let body = String::from_utf8_lossy(&record.body);
    format!("{word} {} {} {} {unix_ms} {details}{body}\n", batch.stream, record.seq_num, batch.attempt)
}

/// The body of a record that scripts its handler. Most apply only to the first `attempts`.
#[derive(Clone, Copy)]
enum Command {
    Fail { attempts: u32 },
    Retry { attempts: u32, delay: Duration },
    Panic { attempts: u32 },
    Crash { attempts: u32 },
    Sleep(Duration),
    Gate { interval: Duration },
}

impl Command {
    fn parse(record: &SequencedRecord) -> Option<Self> {
        let (word, numbers) = str::from_utf8(&record.body).ok()?.split_once(':')?;
        match word {
            "fail" => Some(Self::Fail { attempts: numbers.parse().ok()? }),
            "retry" => {
                let (attempts, delay_ms) = numbers.split_once(':')?;
                let delay = Duration::from_millis(delay_ms.parse().ok()?);
                Some(Self::Retry { attempts: attempts.parse().ok()?, delay })
            }
            "panic" => Some(Self::Panic { attempts: numbers.parse().ok()? }),
            "crash" => Some(Self::Crash { attempts: numbers.parse().ok()? }),
            "sleep" => Some(Self::Sleep(Duration::from_millis(numbers.parse().ok()?))),
            "gate" => Some(Self::Gate { interval: Duration::from_millis(numbers.parse().ok()?) }),
            _ => None,
        }
    }

    async fn obey(self, attempt: u32, gate: &Path) -> Result<(), HandlerError> {
        match self {
            Self::Fail { attempts } if attempt <= attempts => Err(FAILURE_REASON.into()),
            Self::Retry { attempts, delay } if attempt <= attempts => {
                Err(RetryLater::new(delay, FAILURE_REASON).into())
            }
            Self::Panic { attempts } if attempt <= attempts => panic!("scripted panic"),
            Self::Crash { attempts } if attempt <= attempts => process::exit(3),
            Self::Fail { .. } | Self::Retry { .. } | Self::Panic { .. } | Self::Crash { .. } => Ok(()),
            Self::Sleep(time) => {
                sleep(time).await;
                Ok(())
            }
            Self::Gate { interval } => {
                while !gate.exists() {
                    sleep(interval).await;
                }
                Ok(())
            }
        }
    }
}

async fn lease(stream: StreamClient, wait: Duration, mut lines: Receiver<String>) -> Result<()> {
    let lease = stream.acquire_lease(LeaseOptions::new("scenario", Duration::from_secs(3)).with_wait(wait)).await?;
    println!("token {}", lease.token());
    tokio::select! {
        () = end_of_input(&mut lines) => lease.release().await?,
        _ = lease.lost() => println!("lost"),
    }
    Ok(())
}

async fn mixed(basin: BasinClient, stream: StreamClient, lines: Receiver<String>) -> Result<()> {
    tokio::try_join!(
        read(stream.clone(), lines),
        subscribe(basin, "", read_lines()),
        lease(stream, Duration::from_secs(60), read_lines()),
    )?;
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

const FLAGS_WITH_VALUE: [&str; 16] = [
    "--endpoints",
    "--basin",
    "--stream",
    "--consumer",
    "--token",
    "--token-file",
    "--ca",
    "--retry-secs",
    "--silence-ms",
    "--concurrency",
    "--record-ms",
    "--commit-timeout-secs",
    "--job-secs",
    "--batch-records-max",
    "--gate",
    "--name",
];
const FAILURE_REASON: &str = "scripted failure";
const USAGE: &str = "usage: scenario MODE --endpoints URL[,URL] --basin B [OPTIONS]; main.rs lists the modes";
