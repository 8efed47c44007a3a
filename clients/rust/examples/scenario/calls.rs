//! The mode `calls`, which starts a concurrent call for each command in the input.

use std::collections::HashMap;
use std::num::ParseIntError;
use std::sync::Arc;

use millrace_client::{
    AppendAck, BasinClient, Client, Conditions, EncryptionKey, Error, ErrorDetail, Outcome, ProducerOptions, Result,
    StreamClient,
};
use tokio::sync::mpsc::Receiver;
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinSet;

tokio::task_local! {
    /// The token of the current call, if it has its own.
    pub(crate) static TOKEN: Option<String>;
    /// The ID of the current call.
    pub(crate) static ID: String;
}

type InputResult = Result<(), Box<dyn std::error::Error>>;

pub(crate) async fn run(client: Client, basin: BasinClient, mut lines: Receiver<String>) -> InputResult {
    let mut dispatcher =
        Dispatcher { client, basin, handles: HashMap::new(), calls: HashMap::new(), tasks: JoinSet::new() };
    while let Some(line) = lines.recv().await {
        for command in line.split(';') {
            dispatcher.dispatch(&command.split_whitespace().collect::<Vec<_>>())?;
        }
        while dispatcher.tasks.try_join_next().transpose()?.is_some() {}
    }
    dispatcher.tasks.join_all().await;
    Ok(())
}

pub(crate) fn outcome(error: &Error) -> &'static str {
    if error.outcome() == Outcome::NoEffect { "no_effect" } else { "unknown" }
}

/// Logs the message of `error`, and returns the words that describe it in the output.
pub(crate) fn report_failure(error: &Error) -> String {
    eprintln!("{error}");
    let words = format!("{} {}", outcome(error), error.code());
    if let Some(ErrorDetail::Epoch(epoch)) = error.detail() { format!("{words} {epoch}") } else { words }
}

struct Dispatcher {
    client: Client,
    basin: BasinClient,
    handles: HashMap<[Option<String>; 4], StreamClient>,
    calls: HashMap<String, Arc<Call>>,
    tasks: JoinSet<()>,
}

struct Call {
    id: String,
    token: Option<String>,
    cancelled: Notify,
    error: Mutex<Option<Error>>,
}

impl Dispatcher {
    fn dispatch(&mut self, words: &[&str]) -> InputResult {
        match *words {
            [] => {}
            ["append", id, stream, body, ref options @ ..] => self.append(id, stream, body, options)?,
            ["produce", id, stream, bodies, ref options @ ..] => {
                let produce =
                    produce(self.basin.stream(stream), bodies.into(), conditions(options)?, option(options, "once="));
                self.start(id, None, produce);
            }
            ["cancel", id] => self.calls[id].cancelled.notify_one(),
            ["retry", id] => {
                let call = Arc::clone(&self.calls[id]);
                let retry = TOKEN.scope(call.token.clone(), async move { call.retry().await });
                self.tasks.spawn(ID.scope(id.to_owned(), retry));
            }
            _ => return Err(format!("invalid command {words:?}").into()),
        }
        Ok(())
    }

    fn append(&mut self, id: &str, stream: &str, body: &str, options: &[&str]) -> InputResult {
        let option = |prefix| option(options, prefix);
        let basin = option("basin=").map(|name| self.client.basin(name));
        let mut handle = basin.as_ref().unwrap_or(&self.basin).stream(stream);
        if let Some(key) = option("key=") {
            handle = handle.with_encryption_key(EncryptionKey::new(&key)?);
        }
        if !options.contains(&"handle=new") {
            let key = [option("basin="), Some(stream.to_owned()), option("key="), option("token=")];
            handle = self.handles.entry(key).or_insert(handle).clone();
        }
        let conditions = conditions(options)?;
        let idempotency_key = option("once=");
        let records = vec![body.to_owned().into()];
        let append = async move {
            match idempotency_key {
                Some(key) => handle.append_once_with(key, records, conditions).await,
                None => handle.append_with(records, conditions).await,
            }
        };
        self.start(id, option("token="), append);
        Ok(())
    }

    fn start(
        &mut self,
        id: &str,
        token: Option<String>,
        action: impl Future<Output = Result<AppendAck>> + Send + 'static,
    ) {
        let call = Arc::new(Call { id: id.to_owned(), token, cancelled: Notify::new(), error: Mutex::default() });
        self.calls.insert(id.to_owned(), Arc::clone(&call));
        let action = ID.scope(id.to_owned(), action);
        self.tasks.spawn(TOKEN.scope(call.token.clone(), async move {
            tokio::select! {
                result = action => call.report(result).await,
                () = call.cancelled.notified() => println!("cancelled {}", call.id),
            }
        }));
    }
}

impl Call {
    async fn retry(&self) {
        let retry = self.error.lock().await.as_ref().and_then(Error::retry);
        match retry {
            Some(retry) => self.report(retry.await).await,
            None => println!("failed {} no_effect no_retry", self.id),
        }
    }

    async fn report(&self, result: Result<AppendAck>) {
        let mut last_error = self.error.lock().await;
        match result {
            Ok(ack) => {
                println!("ack {} {}{}", self.id, ack.end.seq_num - 1, if ack.is_repeat { " repeat" } else { "" })
            }
            Err(error) => {
                println!("failed {} {}", self.id, report_failure(&error));
                *last_error = Some(error);
            }
        }
    }
}

fn option(options: &[&str], prefix: &str) -> Option<String> {
    options.iter().find_map(|option| option.strip_prefix(prefix)).map(str::to_owned)
}

fn conditions(options: &[&str]) -> Result<Conditions, ParseIntError> {
    let number = |prefix| option(options, prefix).map(|text| text.parse::<u64>()).transpose();
    let mut conditions = Conditions::default().with_epoch(number("epoch=")?.unwrap_or(0));
    conditions.match_seq_num = number("match=")?;
    Ok(conditions)
}

/// Returns the last acknowledgement. With a `key`, the first body is a batch with that idempotency key.
async fn produce(
    stream: StreamClient,
    bodies: String,
    conditions: Conditions,
    mut key: Option<String>,
) -> Result<AppendAck> {
    let producer = stream.producer(ProducerOptions::default().with_conditions(conditions));
    for body in bodies.split(',') {
        match key.take() {
            Some(key) => producer.send_batch_once(key, vec![body.to_owned().into()]).await?,
            None => producer.send(body.to_owned()).await?,
        };
    }
    producer.flush().await?;
    Ok(producer.tally().last.expect("there is at least one body"))
}
