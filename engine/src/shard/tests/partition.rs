//! Streams that are bound to a Kafka topic.

use std::sync::Arc;

use model::config::{CompactionConfig, PartitionBinding, Patch, StreamReconfiguration};
use model::kafka::{ErrorCode, TopicId};
use model::omitted_limits::OmittedLimits;
use model::{Failure, Rejected, ResolvedStreamConfig, RetentionPolicy, StreamConfig};
use registry::{PartitionAction, SettingRevisions, StreamChange};

use crate::event::{Op, Reply, StreamSpec};
use crate::shard::test_harness::{Rig, spec, target};

fn sync(rig: &mut Rig, action: PartitionAction) -> Reply {
    rig.request(Op::SyncPartition { target: target("s"), action: Box::new(action) })
}

fn bind_action((topic, revision): (u128, u64), settings: StreamReconfiguration, may_adopt: bool) -> PartitionAction {
    let binding = PartitionBinding { topic_id: TopicId(topic), revision, new_producer_id_min: 0, is_adopted: false };
    let revisions = SettingRevisions { age: revision, size: revision, compaction: revision, timestamps: revision };
    let change = StreamChange { settings, revisions, is_default_age: false };
    PartitionAction::Bind { binding, change, create: Some(Arc::default()), may_adopt }
}

fn bind(rig: &mut Rig, version: (u128, u64), settings: StreamReconfiguration) -> Reply {
    sync(rig, bind_action(version, settings, true))
}

fn retain_secs(secs: u64) -> StreamReconfiguration {
    StreamReconfiguration { retention: Patch::Set(RetentionPolicy::AgeSecs(secs)), ..Default::default() }
}

fn config(rig: &mut Rig) -> Option<Arc<ResolvedStreamConfig>> {
    let Reply::StreamConfig(config) = rig.request(Op::GetStreamConfig { target: target("s") }) else { return None };
    Some(config)
}

fn ensure(rig: &mut Rig, config: &StreamConfig) {
    let spec = StreamSpec { config: config.resolve(&StreamConfig::default()).into(), ..spec() };
    assert!(matches!(
        rig.request(Op::EnsureStream { target: target("s"), spec, omitted: OmittedLimits::NONE }),
        Reply::Stream(..)
    ));
}

#[test]
fn late_actions_of_a_deposed_reconciler_change_nothing() {
    let mut rig = Rig::new();
    bind(&mut rig, (2, 20), retain_secs(1));
    bind(&mut rig, (2, 22), retain_secs(500));
    let expected = config(&mut rig);
    assert_eq!(expected.as_ref().unwrap().retention_age_secs, Some(500));
    assert!(matches!(bind(&mut rig, (2, 21), retain_secs(1)), Reply::Done));
    assert!(matches!(bind(&mut rig, (1, 10), retain_secs(1)), Reply::Failed(_)));
    sync(&mut rig, PartitionAction::Delete(TopicId(1)));
    sync(&mut rig, PartitionAction::Unbind(TopicId(1)));
    assert_eq!(config(&mut rig), expected);
    sync(&mut rig, PartitionAction::Delete(TopicId(2)));
    assert_eq!(config(&mut rig), None);
}

#[test]
fn only_unbinding_lets_s2_delete_a_partition() {
    let mut rig = Rig::new();
    bind(&mut rig, (1, 1), Default::default());
    ensure(&mut rig, &StreamConfig { delete_on_empty_min_age_secs: Some(1), ..StreamConfig::default() });
    assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Failed(_)));
    rig.advance_time(5_000);
    assert!(config(&mut rig).unwrap().partition.is_some());
    rig.append("s", &[b"kept"]);
    sync(&mut rig, PartitionAction::Unbind(TopicId(1)));
    assert_eq!(rig.read_all("s", 0).len(), 1);
    assert!(matches!(rig.request(Op::DeleteStream { target: target("s") }), Reply::Done));
}

#[test]
fn an_adopted_stream_keeps_its_retention_and_its_key_header() {
    let mut rig = Rig::new();
    let compaction = Some(CompactionConfig { key_header: "id".into(), ..CompactionConfig::default() }.into());
    ensure(&mut rig, &StreamConfig { retention: Some(RetentionPolicy::Infinite), compaction, ..Default::default() });
    let before = config(&mut rig).unwrap();
    bind(&mut rig, (1, 1), StreamReconfiguration { compaction: Patch::Set(Arc::default()), ..Default::default() });
    assert_eq!(config(&mut rig).unwrap().to_config(), before.to_config());
}

#[test]
fn a_trim_uses_no_sequence_number_and_stays_within_the_tail() {
    let mut rig = Rig::new();
    bind(&mut rig, (1, 1), Default::default());
    rig.append("s", &[b"0", b"1", b"2"]);
    let mut trim =
        |topic, up_to| rig.request(Op::TrimStream { target: target("s"), topic_id: Box::new(TopicId(topic)), up_to });
    assert!(matches!(trim(2, None), Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..)))));
    assert!(matches!(trim(1, Some(4)), Reply::Failed(Failure::Rejected(Rejected::Kafka(ErrorCode::OffsetOutOfRange)))));
    assert!(matches!(trim(1, Some(2)), Reply::Trimmed(2)));
    assert!(matches!(trim(1, Some(1)), Reply::Trimmed(2)));
    assert!(matches!(trim(1, None), Reply::Trimmed(3)));
    assert!(matches!(rig.tail("s"), Reply::Tail(tail) if tail.seq_num == 3));
}

#[test]
fn only_an_existing_stream_without_a_binding_needs_the_right_to_adopt() {
    let mut rig = Rig::new();
    for revision in [1, 2] {
        assert!(matches!(sync(&mut rig, bind_action((1, revision), Default::default(), false)), Reply::Done));
    }
    sync(&mut rig, PartitionAction::Unbind(TopicId(1)));
    let refused = sync(&mut rig, bind_action((2, 3), Default::default(), false));
    assert!(matches!(refused, Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))));
    sync(&mut rig, PartitionAction::Delete(TopicId(2)));
    assert_eq!(config(&mut rig).unwrap().partition, None);
    bind(&mut rig, (3, 4), Default::default());
    assert!(config(&mut rig).unwrap().partition.unwrap().is_adopted);
}
