//! A member of a group of the `consumer` protocol, and its row.

use std::collections::{BTreeMap, BTreeSet};

use model::kafka::{ErrorCode, TopicId, TopicName};

use super::topic_table::{Pattern, Subscription};
use crate::consumer_groups::assignors::Assignor;
use crate::consumer_groups::context::GroupConfig;
use crate::consumer_groups::request::{MemberAuthority, MemberIdentity, Protocol};
use crate::consumer_groups::response::ConsumerMemberDescription;
use crate::consumer_groups::rows::{ConsumerRow, HeldPartitionsRow, MemberRow, UNREADABLE};
use crate::consumer_groups::topics::PartitionId;

/// The memory of a member without its strings and partitions, in bytes. It includes the first nodes of its B-trees.
pub(super) const MEMBER_OVERHEAD_BYTES: usize = 1_536;

/// Partitions, each with the member epoch since which the member has held it (KIP-1251).
pub(super) type HeldPartitions = BTreeMap<PartitionId, i32>;

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) settings: Settings,
    /// The last group epoch for which the member has revoked everything outside its target.
    pub(super) epoch: i32,
    /// The epoch before the last change. A member that has missed the response with that change still sends it.
    pub(super) previous_epoch: i32,
    /// The partitions that the member may consume.
    pub(super) assigned: HeldPartitions,
    /// The partitions that the member must give up, until it has confirmed that.
    pub(super) revoking: HeldPartitions,
    pub(super) target: BTreeSet<PartitionId>,
    /// The monotonic time at which the session ends.
    pub(super) session_deadline_ms: u64,
    /// The monotonic time by which the member must revoke its partitions. A classic member must join or sync by then.
    pub(super) rebalance_deadline_ms: Option<u64>,
}

/// The properties of a member that its client determines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) instance_id: Option<String>,
    pub(super) rack_id: Option<String>,
    pub(super) client_id: String,
    pub(super) client_host: String,
    /// The authority of the latest heartbeat, or of the latest join of a classic member.
    pub(super) token: Option<MemberAuthority>,
    pub(super) rebalance_timeout_ms: u32,
    pub(super) assignor: Option<Assignor>,
    pub(super) subscription: Subscription,
    /// `None` unless the member uses the classic protocol.
    pub(super) classic: Option<ClassicSettings>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClassicSettings {
    pub(super) session_timeout_ms: u32,
    /// Never empty.
    pub(super) protocols: Vec<Protocol>,
}

impl Member {
    /// Loads a member. Targets are not stored, so its target starts as its assignment. Its timeouts have not started.
    pub(super) fn from_row(mut row: MemberRow) -> Result<Self, ErrorCode> {
        let consumer = row.consumer.take().ok_or(UNREADABLE)?;
        let names = consumer.topic_names.iter().map(|name| TopicName::try_from(name.as_str()).map_err(|_| UNREADABLE));
        let pattern = consumer.regex.map(|regex| Pattern { regex, token_hash: consumer.token_hash });
        let settings = Settings {
            rack_id: consumer.rack_id,
            assignor: Assignor::from_name(&consumer.assignor),
            subscription: Subscription { names: names.collect::<Result<_, _>>()?, pattern },
            ..Settings::from_row(row)
        };
        let assigned = decode_partitions(consumer.assigned)?;
        Ok(Self {
            settings,
            epoch: consumer.epoch,
            previous_epoch: consumer.previous_epoch,
            target: assigned.keys().copied().collect(),
            assigned,
            revoking: decode_partitions(consumer.revoking)?,
            ..Self::default()
        })
    }

    pub(super) fn to_row(&self) -> MemberRow {
        let Settings { subscription, classic, .. } = &self.settings;
        let consumer = ConsumerRow {
            epoch: self.epoch,
            previous_epoch: self.previous_epoch,
            rack_id: self.settings.rack_id.clone(),
            assignor: self.settings.assignor.map(Assignor::name).unwrap_or_default().to_owned(),
            topic_names: subscription.names.iter().map(TopicName::to_string).collect(),
            regex: subscription.regex().cloned(),
            token_hash: subscription.pattern.as_ref().map_or(0, |pattern| pattern.token_hash),
            assigned: encode_partitions(&self.assigned),
            revoking: encode_partitions(&self.revoking),
        };
        MemberRow {
            instance_id: self.settings.instance_id.clone(),
            client_id: self.settings.client_id.clone(),
            client_host: self.settings.client_host.clone(),
            session_timeout_ms: classic.as_ref().map_or(0, |classic| classic.session_timeout_ms),
            rebalance_timeout_ms: self.settings.rebalance_timeout_ms,
            protocols: classic.iter().flat_map(|classic| &classic.protocols).map(Into::into).collect(),
            consumer: Some(consumer),
            ..MemberRow::of_authority(self.settings.token)
        }
    }

    pub(super) const fn is_classic(&self) -> bool {
        self.settings.classic.is_some()
    }

    /// Returns true if the member has exactly the target of `assignment_epoch`.
    pub(super) fn is_reconciled(&self, assignment_epoch: i32) -> bool {
        self.epoch == assignment_epoch && self.revoking.is_empty() && self.assigned.len() == self.target.len()
    }

    pub(super) fn renew_session(&mut self, now_ms: u64, config: &GroupConfig) {
        let classic_timeout_ms = self.settings.classic.as_ref().map(|classic| classic.session_timeout_ms);
        self.session_deadline_ms = now_ms + u64::from(classic_timeout_ms.unwrap_or(config.consumer_session_timeout_ms));
    }

    pub(super) fn start_rebalance_timeout(&mut self, now_ms: u64) {
        self.rebalance_deadline_ms = Some(now_ms + u64::from(self.settings.rebalance_timeout_ms));
    }

    /// Returns the monotonic time at which the member is removed.
    pub(super) fn deadline_ms(&self) -> u64 {
        self.session_deadline_ms.min(self.rebalance_deadline_ms.unwrap_or(u64::MAX))
    }

    pub(super) fn describe(&self, id: &str) -> ConsumerMemberDescription {
        let settings = &self.settings;
        ConsumerMemberDescription {
            identity: MemberIdentity { member_id: id.to_owned(), instance_id: settings.instance_id.clone() },
            epoch: self.epoch,
            is_classic: self.is_classic(),
            rack_id: settings.rack_id.clone(),
            client_id: settings.client_id.clone(),
            client_host: settings.client_host.clone(),
            topic_names: settings.subscription.names.clone(),
            regex: settings.subscription.regex().cloned(),
            assigned: self.assigned.keys().copied().collect(),
            target: self.target.clone(),
        }
    }
}

impl Settings {
    /// Returns the settings that the rows of both kinds of group have.
    pub(super) fn from_row(row: MemberRow) -> Self {
        let token = row.authority();
        let protocols: Vec<_> = row.protocols.into_iter().map(Protocol::from).collect();
        let classic = ClassicSettings { session_timeout_ms: row.session_timeout_ms, protocols };
        Self {
            instance_id: row.instance_id,
            client_id: row.client_id,
            client_host: row.client_host,
            token,
            rebalance_timeout_ms: row.rebalance_timeout_ms,
            classic: Some(classic).filter(|classic| !classic.protocols.is_empty()),
            ..Self::default()
        }
    }

    /// Returns an estimate of the memory of the strings and sets, in bytes. It exceeds their size in a row.
    pub(super) fn bytes(&self) -> usize {
        let texts = [&self.client_id, &self.client_host].into_iter().chain(&self.instance_id).chain(&self.rack_id);
        let protocols = self.classic.iter().flat_map(|classic| &classic.protocols).map(Protocol::bytes);
        texts.map(String::len).chain(protocols).sum::<usize>() + self.subscription.bytes()
    }
}

fn encode_partitions(partitions: &HeldPartitions) -> Vec<HeldPartitionsRow> {
    let partitions = Vec::from_iter(partitions);
    let topics = partitions.chunk_by(|(a, _), (b, _)| a.topic_id == b.topic_id).map(|topic| HeldPartitionsRow {
        topic_id: topic[0].0.topic_id.0.to_be_bytes().to_vec(),
        indexes: topic.iter().map(|(partition, _)| partition.index).collect(),
        epochs: topic.iter().map(|(_, epoch)| **epoch).collect(),
    });
    topics.collect()
}

fn decode_partitions(rows: Vec<HeldPartitionsRow>) -> Result<HeldPartitions, ErrorCode> {
    let mut partitions = HeldPartitions::new();
    for row in rows {
        let topic_id = TopicId(u128::from_be_bytes(row.topic_id.try_into().map_err(|_| UNREADABLE)?));
        partitions.extend(row.indexes.into_iter().map(|index| PartitionId { topic_id, index }).zip(row.epochs));
    }
    Ok(partitions)
}
