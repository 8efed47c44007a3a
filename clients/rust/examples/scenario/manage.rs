//! The mode `manage`, which runs one command for each line. docs/contributors/client-rules.md lists the commands.

use std::time::Duration;

use millrace_client::{
    BasinClient, BasinConfig, Cipher, Client, Compaction, ConsumerStart, Error, Listing, Names, Retention, Scope, Seek,
    SeekTarget, Start, StreamConfig, StreamField, Timestamping, TokenOptions,
};
use tokio::sync::mpsc::Receiver;

use crate::calls::outcome;

type AnyResult<T> = Result<T, Box<dyn std::error::Error>>;

pub(crate) async fn run(client: Client, basin: BasinClient, mut lines: Receiver<String>) -> AnyResult<()> {
    while let Some(line) = lines.recv().await {
        let words: Vec<_> = line.split(' ').collect();
        match Box::pin(run_command(&client, &basin, &words)).await {
            Ok(output) => println!("ok {output}"),
            Err(error) => {
                let error = error.downcast::<Error>()?;
                println!("failed {} {}", outcome(&error), error.code());
            }
        }
    }
    Ok(())
}

async fn run_command(client: &Client, basin: &BasinClient, words: &[&str]) -> AnyResult<String> {
    match *words {
        ["basins", prefix] => return names(client.basins(prefix), |basin| basin.name).await,
        ["streams", prefix] => return names(basin.streams(prefix), |stream| stream.name).await,
        ["consumers", prefix] => return names(basin.consumers(prefix), |consumer| consumer.name).await,
        ["describe", name] => return describe(basin, name).await,
        ["describe-consumer", name] => return describe_consumer(basin, name).await,
        ["seek", name, target, ref rest @ ..] => return seek(basin, name, target, rest).await,
        ["issue", id, prefix, expires_at] => return issue(client, basin, id, prefix, expires_at.parse()?).await,
        ["revoke", id] => client.revoke_token(id).await?,
        ["ensure-basin", name] => drop(client.ensure_basin(name, basin_config()).await?),
        ["delete-basin", name] => client.delete_basin(name).await?,
        ["ensure", name] => drop(basin.ensure_stream(name, StreamConfig::default()).await?),
        ["ensure", name, model] => drop(basin.ensure_stream(name, basin.stream(model).config().await?).await?),
        ["configure", name] => drop(basin.stream(name).configure(every_setting(), &[]).await?),
        ["reset", name] => {
            let config = StreamConfig { retention: Some(Retention::Infinite), ..StreamConfig::default() };
            let reset = [StreamField::RetentionBytes, StreamField::Timestamping, StreamField::Compaction];
            basin.stream(name).configure(config, &reset).await?;
        }
        ["trim", name, seq_num] => _ = basin.stream(name).trim(seq_num.parse()?).await?,
        ["copy", from, to] => {
            let batch = basin.stream(from).read(Start::SeqNum(0).into()).await?;
            basin.stream(to).append(batch.records).await?;
        }
        ["delete", name] => basin.delete_stream(name).await?,
        ["ensure-consumer", name, prefix] => basin.ensure_consumer(name, prefix, ConsumerStart::Earliest).await?,
        ["delete-consumer", name] => basin.delete_consumer(name).await?,
        _ => return Err(format!("invalid command {words:?}").into()),
    }
    Ok(String::new())
}

async fn names<T>(mut listing: Listing<T>, name: fn(T) -> String) -> AnyResult<String> {
    let mut names = Vec::new();
    while let Some(item) = listing.next().await? {
        names.push(name(item));
    }
    Ok(names.join(" "))
}

async fn describe(basin: &BasinClient, name: &str) -> AnyResult<String> {
    let stream = basin.stream(name).describe().await?;
    Ok(format!("{} {} {} {}", stream.first_seq_num, stream.tail.seq_num, stream.storage_class, stream.created_at))
}

async fn describe_consumer(basin: &BasinClient, name: &str) -> AnyResult<String> {
    let consumer = basin.get_consumer(name).await?;
    let lag = consumer.lag.ok_or("the lag is missing")?;
    Ok(format!("{} {} {}", consumer.prefix, lag.streams_behind, lag.records_behind))
}

async fn seek(basin: &BasinClient, name: &str, target: &str, rest: &[&str]) -> AnyResult<String> {
    let target = match target.split_once('=') {
        Some(("timestamp", number)) => SeekTarget::Timestamp(number.parse()?),
        Some((_, number)) => SeekTarget::SeqNum(number.parse()?),
        None if target == "now" => SeekTarget::Now,
        None => SeekTarget::Earliest,
    };
    let seek = match *rest {
        [] => Seek::all_streams(target),
        [stream] => Seek::stream(stream, target),
        [stream, position, ..] => Seek::stream(stream, target).if_position(position.parse()?),
    };
    Ok(basin.seek_consumer(name, seek).await?.to_string())
}

async fn issue(client: &Client, basin: &BasinClient, id: &str, prefix: &str, expires_at: u64) -> AnyResult<String> {
    let scope = Scope {
        ops: vec!["append".into(), "read".into()],
        basins: Some(Names::Exact(basin.name().into())),
        streams: Some(Names::Prefix(prefix.into())),
        ..Scope::default()
    };
    Ok(client.issue_token(id, scope, TokenOptions { expires_at: Some(expires_at), auto_prefix_streams: true }).await?)
}

fn basin_config() -> BasinConfig {
    let retention = Some(Retention::Age(Duration::from_secs(4000)));
    BasinConfig {
        default_stream_config: StreamConfig { retention, ..StreamConfig::default() },
        stream_cipher: Some(Cipher::Aegis256),
        create_stream_on_append: true,
        create_stream_on_read: false,
    }
}

fn every_setting() -> StreamConfig {
    let compaction = Compaction {
        key_header: Some("id".into()),
        min_lag: Some(Duration::from_millis(1500)),
        max_lag: Some(Duration::from_secs(7)),
        tombstone_retention: Some(Duration::from_secs(8)),
        min_dirty_ratio: Some(0.25),
        min_dirty_bytes: Some(4096),
        min_dirty_age: Some(Duration::from_secs(9)),
    };
    StreamConfig {
        storage_class: Some("native".into()),
        retention: Some(Retention::Age(Duration::from_secs(4000))),
        retention_bytes: Some(1 << 30),
        timestamping: Some(Timestamping::Arrival),
        uncapped_timestamps: Some(true),
        delete_on_empty: Some(Duration::from_secs(5000)),
        compaction: Some(compaction),
    }
}
