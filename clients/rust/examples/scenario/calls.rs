//! The mode `calls`, which starts a concurrent call for each command in the input.

use std::collections::HashMap;
use std::sync::Arc;

use millrace_client::{
    BasinClient, Client, Conditions, EncryptionKey, Error, Outcome, ProducerOptions, Result, StreamClient,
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
            ["produce", id, stream, bodies] => self.start(id, None, produce(self.basin.stream(stream), bodies.into())),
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
        let option = |prefix| options.iter().find_map(|option| option.strip_prefix(prefix)).map(str::to_owned);
        let basin = option("basin=").map(|name| self.client.basin(name));
        let mut handle = basin.as_ref().unwrap_or(&self.basin).stream(stream);
        if let Some(key) = option("key=") {
            handle = handle.with_encryption_key(EncryptionKey::new(&key)?);
        }
        if !options.contains(&"handle=new") {
            let key = [option("basin="), Some(stream.to_owned()), option("key="), option("token=")];
            handle = self.handles.entry(key).or_insert(handle).clone();
        }
        let conditions = match option("match=") {
            Some(seq_num) => Conditions::default().with_match_seq_num(seq_num.parse()?),
            None => Conditions::default(),
        };
        let records = vec![body.to_owned().into()];
        let append = async move { Ok(handle.append_with(records, conditions).await?.start.seq_num) };
        self.start(id, option("token="), append);
        Ok(())
    }

    fn start(&mut self, id: &str, token: Option<String>, action: impl Future<Output = Result<u64>> + Send + 'static) {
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
            Some(retry) => self.report(retry.await.map(|ack| ack.end.seq_num - 1)).await,
            None => println!("failed {} no_effect no_retry", self.id),
        }
    }

    async fn report(&self, result: Result<u64>) {
        let mut last_error = self.error.lock().await;
        match result {
            Ok(seq_num) => println!("ack {} {seq_num}", self.id),
            Err(error) => {
                println!("failed {} {} {}", self.id, outcome(&error), error.code());
                *last_error = Some(error);
            }
        }
    }
}

/// Returns the sequence number of the last record.
async fn produce(stream: StreamClient, bodies: String) -> Result<u64> {
    let producer = stream.producer(ProducerOptions::default());
    for body in bodies.split(',') {
        producer.send(body.to_owned()).await?;
    }
    producer.flush().await?;
    Ok(producer.tally().last.map_or(0, |ack| ack.end.seq_num - 1))
}
