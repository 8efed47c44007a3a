//! The mode `manage`, which runs one command for each line. docs/contributors/client-rules.md lists the commands.

use std::time::Duration;

use millrace_client::{
    BasinClient, BasinConfig, Cipher, Client, Compaction, ConsumerStart, Error, Lease, LeaseOptions, Listing, Names,
    ReadOptions, Retention, Scope, Seek, SeekTarget, Start, StreamConfig, StreamField, Timestamping, TokenOptions,
};
use tokio::sync::mpsc::Receiver;

use crate::calls::report_failure;

type AnyResult<T> = Result<T, Box<dyn std::error::Error>>;

pub(crate) async fn run(client: Client, basin: BasinClient, mut lines: Receiver<String>) -> AnyResult<()> {
    let mut leases = Vec::new();
    while let Some(line) = lines.recv().await {
        let words: Vec<_> = line.split(' ').collect();
        match Box::pin(run_command(&client, &basin, &mut leases, &words)).await {
            Ok(output) => println!("ok {output}"),
            Err(error) => {
                let error = error.downcast::<Error>()?;
                println!("failed {}", report_failure(&error));
            }
        }
    }
    Ok(())
}

async fn run_command(
    client: &Client,
    basin: &BasinClient,
    leases: &mut Vec<Lease>,
    words: &[&str],
) -> AnyResult<String> {
    match *words {
        ["basins", prefix] => return names(client.basins(prefix), |basin| basin.name).await,
        ["streams", prefix] => return names(basin.streams(prefix), |stream| stream.name).await,
        ["consumers", prefix] => return names(basin.consumers(prefix), |consumer| consumer.name).await,
        ["describe", name] => return describe(basin, name).await,
        ["read", name, seq_num, ref gaps @ ..] => return read(basin, name, seq_num.parse()?, !gaps.is_empty()).await,
        ["describe-consumer", name] => return describe_consumer(basin, name).await,
        ["seek", name, target, ref rest @ ..] => return seek(basin, name, target, rest).await,
        ["issue", id, prefix, expires_at] => return issue(client, basin, id, prefix, expires_at.parse()?).await,
        ["acquire", name, holder, duration_ms, wait_ms] => {
            let options = LeaseOptions::new(holder, Duration::from_millis(duration_ms.parse()?));
            let lease =
                basin.stream(name).acquire_lease(options.with_wait(Duration::from_millis(wait_ms.parse()?))).await?;
            let output = format!("{} {}", lease.generation(), lease.token());
            leases.push(lease);
            return Ok(output);
        }
        ["release"] => leases.pop().ok_or("there is no lease")?.release().await?,
        ["await-loss"] => drop(leases.last().ok_or("there is no lease")?.lost().await),
        ["clear-epoch", name, epoch] => basin.stream(name).clear_epoch(epoch.parse()?).await?,
        ["revoke", id] => client.revoke_token(id).await?,
        ["revoke-alone", id] => client.revoke_token_keeping_issued(id).await?,
        ["ensure-basin", name] => drop(client.ensure_basin(name, basin_config()).await?),
        ["ensure-basin", name, "plain"] => drop(client.ensure_basin(name, BasinConfig::default()).await?),
        ["require-basin", name, class] => {
            let defaults = StreamConfig::default().with_storage_class(class);
            client.ensure_basin(name, BasinConfig::default().with_default_stream_config(defaults)).await?;
        }
        ["delete-basin", name] => client.delete_basin(name).await?,
        ["ensure", name] => drop(basin.ensure_stream(name, StreamConfig::default()).await?),
        ["ensure", name, model] => drop(basin.ensure_stream(name, basin.stream(model).config().await?).await?),
        ["require", name, class] => drop(basin.ensure_stream(name, unlimited().with_storage_class(class)).await?),
        ["configure", name] => drop(basin.stream(name).configure(every_setting(), &[]).await?),
        ["reset", name] => {
            let config = StreamConfig::default().with_retention(Retention::Infinite);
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

async fn read(basin: &BasinClient, name: &str, seq_num: u64, accept_gaps: bool) -> AnyResult<String> {
    let options = ReadOptions::new(Start::SeqNum(seq_num)).with_wait(Duration::ZERO).with_accept_gaps(accept_gaps);
    let mut reader = basin.stream(name).reader(options);
    let mut seq_nums = Vec::new();
    while let Some(batch) = reader.next().await? {
        let records = batch.records.iter().filter(|record| record.headers.iter().all(|it| !it.name.is_empty()));
        seq_nums.extend(records.map(|record| record.seq_num.to_string()));
    }
    Ok(seq_nums.join(" "))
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
    let scope = Scope::new(["append", "read"])
        .with_basins(Names::Exact(basin.name().into()))
        .with_streams(Names::Prefix(prefix.into()));
    let options = TokenOptions::default().with_expires_at(expires_at).with_auto_prefix_streams(true);
    Ok(client.issue_token(id, scope, options).await?)
}

fn basin_config() -> BasinConfig {
    let retention = Retention::Age(Duration::from_secs(4000));
    BasinConfig::default()
        .with_default_stream_config(StreamConfig::default().with_retention(retention))
        .with_stream_cipher(Cipher::Aegis256)
        .with_allow_multiple_keys(true)
        .with_create_stream_on_append(true)
}

fn unlimited() -> StreamConfig {
    StreamConfig::default().with_retention(Retention::Infinite).with_retention_bytes(StreamConfig::UNLIMITED_BYTES)
}

fn every_setting() -> StreamConfig {
    let compaction = Compaction::default()
        .with_key_header("id")
        .with_min_lag(Duration::from_millis(1500))
        .with_max_lag(Duration::from_secs(7))
        .with_tombstone_retention(Duration::from_secs(8))
        .with_min_dirty_ratio(0.25)
        .with_min_dirty_bytes(4096)
        .with_min_dirty_age(Duration::from_secs(9));
    StreamConfig::default()
        .with_storage_class("native")
        .with_retention(Retention::Age(Duration::from_secs(4000)))
        .with_retention_bytes(1 << 30)
        .with_timestamping(Timestamping::Arrival)
        .with_uncapped_timestamps(true)
        .with_delete_on_empty(Duration::from_secs(5000))
        .with_compaction(compaction)
}
