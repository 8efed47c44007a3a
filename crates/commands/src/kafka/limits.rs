//! Compares the retention that a topic command names with that of an existing topic.
//!
//! The comparison uses the streams of the partitions. An adopted stream can have other limits than its topic reports.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::Code;
use api::admin::{TopicDescription, TopicPartition, TopicSettings};
use api::json::size_limit::UNLIMITED;
use serde_json::{Value, json};

use super::session::{Session, has_code, topic_label};
use crate::http::{Request, stream_path};
use crate::output::{self, CommandError, escape, format_count};
use crate::resources::guarantees::{Guarantees, removals};

/// Topic settings by name.
pub(super) type Values<'a> = BTreeMap<&'a str, &'a str>;

/// Fails if an existing topic keeps fewer records than the settings `named` would, or has a weaker storage class.
pub(super) async fn check_existing(session: &mut Session, name: &str, named: &Values<'_>) -> anyhow::Result<()> {
    let config = stream_config(named);
    if !Guarantees::are_named(&config, &Value::Null) && !COMPACTION_TIMES.iter().any(|it| named.contains_key(it)) {
        return Ok(());
    }
    let remedy = "change its limits with `millrace topic configure`; another storage class needs a new topic";
    for partition in await_topic(session, name).await?.partitions {
        let label = format!("partition {} of {}", partition.partition, topic_label(name));
        let guarantees = Guarantees::of_stream(&describe_stream(session, &partition).await?);
        guarantees.check(&label, &config, &Value::Null, remedy)?;
    }
    if let Some(setting) = shorter_compaction_time(&values(&session.settings(name).await?), named) {
        let message = format!("{} already exists, but has a shorter {setting}", topic_label(name));
        let hint = "change it with `millrace topic configure`, or omit the setting to accept it as it is";
        return Err(CommandError::new(message).hint(hint).into());
    }
    Ok(())
}

/// Prompts for confirmation if a change of settings can remove records that the topic has now.
pub(super) async fn confirm_change(
    session: &mut Session,
    name: &str,
    set: &Values<'_>,
    reset: &[String],
) -> anyhow::Result<()> {
    let is_named = |setting: &&str| set.contains_key(setting) || reset.iter().any(|it| it == setting);
    if ![POLICY, AGE, SIZE].iter().chain(&COMPACTION_TIMES).any(is_named) {
        return Ok(());
    }
    let warning = match describe_removal(session, name, set, reset).await {
        Err(error) if has_code(&error, Code::PermissionDenied) => Some("A stricter limit deletes records.".to_owned()),
        warning => warning?,
    };
    warning.map_or(Ok(()), |warning| output::confirm(&format!("{warning} Configure {}?", topic_label(name)), false))
}

async fn describe_removal(
    session: &mut Session,
    name: &str,
    set: &Values<'_>,
    reset: &[String],
) -> anyhow::Result<Option<String>> {
    let settings = session.settings(name).await?;
    let current = values(&settings);
    let is_reset = |setting: &str| reset.iter().any(|it| it == setting);
    let mut changed = set.clone();
    changed.extend(is_reset(POLICY).then_some((POLICY, "delete")));
    // The limits have no effect without the policy `delete`, and all of them come into force with it.
    let policy = *changed.entry(POLICY).or_insert(current.get(POLICY).copied().unwrap_or("delete"));
    if !deletes(&current) {
        for limit in [AGE, SIZE].into_iter().filter(|limit| !is_reset(limit)) {
            changed.entry(limit).or_insert(current.get(limit).copied().unwrap_or("-1"));
        }
    }
    let mut config = stream_config(&changed);
    if has_item(policy, "compact") && set.contains_key(POLICY) {
        config["compaction"] = json!({});
    }
    let mut of_topic = Vec::new();
    if is_reset(AGE) && deletes(&changed) {
        of_topic.push("The topic's default retention may delete records.".to_owned());
    }
    if has_item(policy, "compact") {
        let reset_time = COMPACTION_TIMES.into_iter().find(|setting| is_reset(setting));
        let time = shorter_compaction_time(set, &current).or(reset_time);
        of_topic.extend(time.map(|setting| format!("With a shorter {setting}, compaction deletes records sooner.")));
    }
    let partitions = session.topic(name, false).await?.partitions;
    let records_count = |it: &TopicPartition| Some(it.end_offset?.saturating_sub(it.start_offset?));
    for partition in partitions.iter().filter(|partition| records_count(partition) != Some(0)) {
        let effects = [removals(&describe_stream(session, partition).await?, &config), of_topic.clone()].concat();
        if !effects.is_empty() {
            let records = format_count(partitions.iter().filter_map(records_count).sum(), "record");
            return Ok(Some(format!("The topic has up to {records}. {}", effects.join(" "))));
        }
    }
    Ok(None)
}

/// Returns the limits and the storage class that topic settings name, as the configuration of a stream.
fn stream_config(named: &Values<'_>) -> Value {
    let limit = |setting: &str| if deletes(named) { named.get(setting)?.trim().parse::<i64>().ok() } else { Some(-1) };
    let age = |ms: i64| match u64::try_from(ms) {
        Ok(ms) => json!({ "age": ms.div_ceil(1000).max(1) }),
        Err(_) => json!({ "infinite": {} }),
    };
    json!({
        "retention_policy": limit(AGE).map(age),
        "retention_bytes": limit(SIZE).map(|bytes| if bytes < 0 { json!(UNLIMITED) } else { json!(bytes) }),
        "storage_class": named.get("millrace.storage.class").map(|class| class.trim()),
    })
}

/// Returns a setting with which `values` let compaction remove records sooner than `others` do.
fn shorter_compaction_time(values: &Values<'_>, others: &Values<'_>) -> Option<&'static str> {
    let ms = |values: &Values<'_>, setting: &str| values.get(setting)?.trim().parse::<u64>().ok();
    COMPACTION_TIMES.into_iter().find(|it| ms(values, it).zip(ms(others, it)).is_some_and(|(ms, other)| ms < other))
}

fn deletes(values: &Values<'_>) -> bool {
    values.get(POLICY).is_none_or(|policy| has_item(policy, "delete"))
}

fn has_item(list: &str, item: &str) -> bool {
    list.split(',').any(|it| it.trim() == item)
}

fn values(settings: &TopicSettings) -> Values<'_> {
    settings.settings.iter().map(|it| (it.name.as_str(), it.value.as_str())).collect()
}

/// Describes a topic, and waits for it if another client is still creating it.
async fn await_topic(session: &mut Session, name: &str) -> anyhow::Result<TopicDescription> {
    let deadline = Instant::now() + CREATION_TIME_MAX;
    loop {
        match session.topic(name, false).await {
            Err(error) if has_code(&error, Code::TopicNotFound) && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            topic => return topic,
        }
    }
}

async fn describe_stream(session: &mut Session, partition: &TopicPartition) -> anyhow::Result<Value> {
    let request = Request::get(stream_path(&partition.stream) + "/description").basin(&session.basin);
    session.manager.call(&format!("describe stream {}", escape(&partition.stream)), &request).await
}

const POLICY: &str = "cleanup.policy";
const AGE: &str = "retention.ms";
const SIZE: &str = "retention.bytes";
/// The times for which compaction leaves a tombstone, and any record.
const COMPACTION_TIMES: [&str; 2] = ["delete.retention.ms", "min.compaction.lag.ms"];
const CREATION_TIME_MAX: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
