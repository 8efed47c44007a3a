//! The text forms of topics, consumer groups and offset changes.

use std::collections::BTreeMap;

use api::admin::{ConsumerGroup, ConsumerGroupDescription, OffsetChange, TopicDescription, TopicSettings};

use crate::output::{Table, fields, format_bytes};

/// Returns the fields of a topic, followed by tables of its partitions and its consumers.
pub(super) fn topic(
    description: &TopicDescription,
    settings: Option<&TopicSettings>,
    consumers: Option<&[ConsumerGroup]>,
) -> String {
    let mut lines = vec![
        ("Topic", description.topic.name.clone()),
        ("Partitions", description.topic.partitions_count.to_string()),
        ("Size", or_hyphen(description.size_bytes.map(format_bytes))),
    ];
    let settings = settings.into_iter().flat_map(|it| &it.settings);
    let shown = settings.filter(|it| !it.is_default || ALWAYS_SHOWN.contains(&it.name.as_str()));
    lines.extend(shown.map(|it| (it.name.as_str(), it.value.clone())));
    let mut parts = vec![fields(&lines), partition_table(description)];
    parts.extend(consumers.filter(|groups| !groups.is_empty()).map(consumer_table));
    parts.join("\n")
}

/// Returns a table of all settings of a topic.
pub(super) fn settings(settings: &TopicSettings) -> String {
    let mut table = Table::new(&["NAME", "VALUE", "SOURCE"]);
    for setting in &settings.settings {
        let source = if setting.is_default { "default" } else { "topic" };
        let effect = if setting.description.is_none() { " (no effect)" } else { "" };
        table.row(vec![setting.name.clone(), setting.value.clone(), format!("{source}{effect}")]);
    }
    table.render()
}

/// Returns the fields of a group, followed by tables of its members and its partitions.
pub(super) fn group(description: &ConsumerGroupDescription) -> String {
    let ConsumerGroupDescription { group, members, partitions, .. } = description;
    let mut parts = vec![fields(&[
        ("Consumer group", group.id.clone()),
        ("State", group.state.clone()),
        ("Protocol", group.group_protocol.clone()),
        ("Members", group.members_count.to_string()),
        ("Lag", or_hyphen(group.lag)),
    ])];
    let mut table = Table::new(&["MEMBER", "INSTANCE", "CLIENT", "HOST"]);
    for it in members {
        table.row(vec![
            it.id.clone(),
            or_hyphen(it.instance_id.as_ref()),
            it.client_id.clone(),
            it.client_host.clone(),
        ]);
    }
    parts.extend((!members.is_empty()).then(|| table.render()));
    let clients: BTreeMap<_, _> = members.iter().map(|member| (&member.id, &member.client_id)).collect();
    let mut table = Table::new(&["TOPIC", "PARTITION", "COMMITTED", "END", "LAG", "CLIENT"]);
    for it in partitions {
        let [committed, end, lag] = [it.committed_offset, it.end_offset, it.lag].map(or_hyphen);
        let client = or_hyphen(it.member.as_ref().and_then(|member| clients.get(member)));
        table.row(vec![it.topic.clone(), it.partition.to_string(), committed, end, lag, client]);
    }
    parts.extend((!partitions.is_empty()).then(|| table.render()));
    parts.join("\n")
}

/// Returns a table of the old and the new offsets of a reset.
pub(super) fn offset_changes(changes: &[OffsetChange]) -> String {
    let mut table = Table::new(&["TOPIC", "PARTITION", "CURRENT", "NEW", "NEW LAG"]);
    for it in changes {
        let new = it.new_offset.to_string();
        let lag = it.end_offset.saturating_sub(it.new_offset).to_string();
        table.row(vec![it.topic.clone(), it.partition.to_string(), or_hyphen(it.previous_offset), new, lag]);
    }
    table.render()
}

fn partition_table(topic: &TopicDescription) -> String {
    let mut table = Table::new(&["PARTITION", "START", "END", "SIZE", "LEADER", "REPLICAS"]);
    for it in &topic.partitions {
        let [start, end] = [it.start_offset, it.end_offset].map(or_hyphen);
        let size = or_hyphen(it.size_bytes.map(format_bytes));
        let leader = or_hyphen(it.leader.as_ref());
        let replicas = or_hyphen((!it.replicas.is_empty()).then(|| it.replicas.join(",")));
        table.row(vec![it.partition.to_string(), start, end, size, leader, replicas]);
    }
    table.render()
}

fn consumer_table(groups: &[ConsumerGroup]) -> String {
    let mut table = Table::new(&["CONSUMER GROUP", "STATE", "MEMBERS", "LAG"]);
    for it in groups {
        table.row(vec![it.id.clone(), it.state.clone(), it.members_count.to_string(), or_hyphen(it.lag)]);
    }
    table.render()
}

fn or_hyphen<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// The settings that a description shows even if they have their defaults, because they delete records.
const ALWAYS_SHOWN: [&str; 3] = ["cleanup.policy", "retention.bytes", "retention.ms"];
