//! Tests of the registry, over an in-memory store.
//!
//! A topic *binds* one stream for each partition. It *adopts* a stream that already exists under the partition's name,
//! and *exposes* the stream that its `millrace.stream` setting names.

mod retention;
mod stored_rows;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::config::{Patch, RetentionPolicy, StreamReconfiguration};
use model::kafka::TopicId;
use model::lineage::RESTORE_TERM_STEP;
use model::{BasinId, GroupId, ResolvedStreamConfig, StreamConfig};

use super::*;
use crate::store::RowKind;

#[derive(Default)]
struct Registry(BTreeMap<Bytes, Bytes>);

impl Registry {
    fn request(&mut self, request: RegistryRequest) -> RegistryResponse {
        let before = self.0.clone();
        let request = RegistryRequest::decode(&request.encode()).unwrap();
        let response = handle(&mut self.0, at(1000), request);
        assert!(!matches!(response, RegistryResponse::Refused(_)) || self.0 == before, "a refusal writes nothing");
        RegistryResponse::decode(&response.encode()).unwrap()
    }

    fn change(&mut self, name: &str, id: u128, change: TopicChange) -> Option<RefusalReason> {
        let name = name.try_into().unwrap();
        let id = TopicId(id);
        let request = TopicRequest { basin: BASIN, name, id, validate_only: false, change };
        let response = self.request(RegistryRequest::Topic(request));
        if let RegistryResponse::Refused(refusal) = response { Some(refusal.reason) } else { None }
    }

    fn create(
        &mut self,
        name: &str,
        id: u128,
        partitions_count: u32,
        settings: &[(&str, &str)],
    ) -> Option<RefusalReason> {
        let settings = settings.iter().map(|(name, value)| edit(name, EditKind::Set, value)).collect();
        self.change(
            name,
            id,
            TopicChange::Create { partitions_count, settings, may_adopt: true, replication_factor: None },
        )
    }

    fn alter(&mut self, name: &str, kind: EditKind, value: &str) -> Option<RefusalReason> {
        self.change("t", 1, TopicChange::Alter { edits: vec![edit(name, kind, value)], resets_others: false })
    }

    fn view(&self) -> RegistryView {
        let mut view = RegistryView::default();
        self.0.iter().for_each(|(key, value)| view.apply(key, Some(value)));
        view
    }

    fn topic(&self, name: &str) -> Arc<Topic> {
        Arc::clone(self.view().topic(BASIN, name).unwrap())
    }

    fn plan(&self, name: &str) -> SyncPlan {
        SyncPlan::new(self.topic(name))
    }

    fn sync(&mut self, name: &str) {
        self.request(self.plan(name).finish(1));
    }

    fn stream_change(&self) -> StreamReconfiguration {
        let PartitionAction::Bind { change, .. } = self.plan("t").action(0) else { panic!("the topic is deleted") };
        change.settings
    }

    /// Applies the plan of topic `t` to a stream, and returns the stream's retention in seconds.
    fn bind(&self, stream: &mut Option<ResolvedStreamConfig>) -> Option<u64> {
        let PartitionAction::Bind { binding, change, create, .. } = self.plan("t").action(0) else { panic!("deleted") };
        let bound = match stream.take() {
            Some(current) => change.apply(&current, binding),
            None => {
                let mut created = Arc::unwrap_or_clone(create.unwrap());
                created.partition = Some(binding);
                created
            }
        };
        stream.insert(bound).retention_age_secs
    }
}

fn edit(name: &str, kind: EditKind, value: &str) -> ConfigEdit {
    ConfigEdit { name: name.to_owned(), kind, value: value.to_owned() }
}

const BASIN: BasinId = BasinId(7);
const WEEK_SECS: u64 = 7 * 24 * 60 * 60;

#[test]
fn clients_see_partitions_only_after_the_reconciler_reports_them() {
    let mut cluster = Registry::default();
    cluster.create("t", 1, 2, &[]);
    assert!(!cluster.topic("t").is_visible());
    let mut first = cluster.plan("t");
    let class_group = GroupId::STANDARD.shards(9).last().unwrap();
    first.record_partition_group(1, class_group);
    assert_eq!(cluster.change("t", 1, TopicChange::Grow { partitions_count: 5, may_adopt: true }), None);
    let first = first.finish(1);
    cluster.request(first.clone());
    let topic = cluster.topic("t");
    assert_eq!((topic.ready_count, topic.is_synced()), (2, false));
    assert_eq!((topic.class_group(0), topic.class_group(1)), (None, Some(class_group)));
    cluster.sync("t");
    cluster.request(first);
    assert_eq!((cluster.topic("t").ready_count, cluster.view().unsynced_topics().count()), (5, 0));
}

#[test]
fn a_name_is_free_only_after_the_partitions_are_deleted() {
    let mut cluster = Registry::default();
    cluster.create("t", 1, 1, &[]);
    assert_eq!(cluster.create("t", 1, 1, &[]), None, "a retry succeeds");
    let stale = cluster.plan("t").finish(1);
    assert_eq!(cluster.change("t", 2, TopicChange::Delete), Some(RefusalReason::UnknownTopic));
    cluster.change("t", 1, TopicChange::Delete);
    cluster.request(stale);
    assert_eq!(cluster.create("t", 2, 1, &[]), Some(RefusalReason::TopicExists));
    assert_eq!(cluster.plan("t").action(0), PartitionAction::Delete(TopicId(1)));
    let RegistryResponse::ProducerId(old_producer) = cluster.request(RegistryRequest::AllocateProducerId) else {
        panic!("no producer ID")
    };
    cluster.sync("t");
    assert_eq!(cluster.create("t", 2, 1, &[]), None);
    assert!(cluster.topic("t").new_producer_id_min > old_producer);
}

#[test]
fn an_adopted_stream_keeps_the_settings_that_no_client_has_set() {
    let mut cluster = Registry::default();
    cluster.create("t", 1, 1, &[("max.message.bytes", "100")]);
    assert_eq!(cluster.stream_change(), StreamReconfiguration::default());
    cluster.alter("cleanup.policy", EditKind::Set, "delete");
    assert_eq!(cluster.stream_change().retention, Patch::Keep);
    cluster.alter("retention.ms", EditKind::Set, "1500");
    assert_eq!(cluster.stream_change().retention, Patch::Set(RetentionPolicy::AgeSecs(2)));
    cluster.alter("retention.ms", EditKind::Reset, "");
    assert_eq!(cluster.stream_change().retention, Patch::Set(RetentionPolicy::DEFAULT));
}

#[test]
fn retention_applies_to_a_compacted_topic_only_with_the_delete_policy() {
    let mut cluster = Registry::default();
    cluster.create("t", 1, 1, &[("cleanup.policy", "compact"), ("retention.bytes", "9")]);
    let change = cluster.stream_change();
    assert_eq!((change.retention, change.retention_bytes), (Patch::Set(RetentionPolicy::Infinite), Patch::Clear));
    assert!(matches!(change.compaction, Patch::Set(_)));
    cluster.alter("cleanup.policy", EditKind::Append, "delete, compact");
    assert_eq!(cluster.topic("t").config.explicit_value("cleanup.policy"), Some("compact,delete"));
    assert_eq!(cluster.stream_change().retention_bytes, Patch::Set(9));
    cluster.alter("cleanup.policy", EditKind::Subtract, "compact");
    assert_eq!(cluster.stream_change().compaction, Patch::Clear);
}

#[test]
fn a_stream_receives_a_setting_only_when_a_client_changes_it() {
    let mut cluster = Registry::default();
    let mut stream = None;
    cluster.create("t", 1, 1, &[("retention.ms", "1000")]);
    assert_eq!(cluster.bind(&mut stream), Some(1));
    stream.as_mut().unwrap().retention_age_secs = Some(500);
    cluster.change("t", 1, TopicChange::Resync);
    assert_eq!(cluster.bind(&mut stream), Some(500));
    cluster.change("t", 1, TopicChange::Grow { partitions_count: 2, may_adopt: true });
    assert_eq!(cluster.bind(&mut stream), Some(500));
    cluster.alter("retention.bytes", EditKind::Set, "9");
    assert_eq!((cluster.bind(&mut stream), stream.as_ref().unwrap().retention_bytes), (Some(500), Some(9)));
    cluster.alter("retention.ms", EditKind::Set, "2000");
    cluster.change("t", 1, TopicChange::Resync);
    assert_eq!(cluster.bind(&mut stream), Some(2), "a stream that has missed a change catches up");
    stream.as_mut().unwrap().retention_age_secs = Some(500);
    cluster.alter("retention.ms", EditKind::Set, "2000");
    assert_eq!(cluster.bind(&mut stream), Some(2), "setting the same value again repairs the stream");
}

#[test]
fn a_restored_topic_does_not_harm_the_streams_of_its_successor() {
    let mut cluster = Registry::default();
    let mut stream = None;
    cluster.create("t", 1, 1, &[("retention.ms", "1000"), ("cleanup.policy", "compact,delete")]);
    let mut live = Registry(cluster.0.clone());
    cluster.change("t", 1, TopicChange::Delete);
    let mut deleting = Registry(cluster.0.clone());
    cluster.sync("t");
    cluster.create("t", 2, 1, &[]);
    cluster.bind(&mut stream);
    for restored in [&mut live, &mut deleting] {
        let resync = restored.topic("t").request(TopicChange::Resync, false);
        handle(&mut restored.0, at(2000), resync);
    }
    assert_eq!(deleting.plan("t").action(0), PartitionAction::Delete(TopicId(1)));
    assert_eq!(live.bind(&mut stream), Some(WEEK_SECS));
    assert_eq!(stream.unwrap().compaction, None);
}

#[test]
fn the_default_retention_shortens_only_that_of_a_stream_which_the_topic_created() {
    let infinite = StreamConfig { retention: Some(RetentionPolicy::Infinite), ..StreamConfig::default() };
    let existing = Some(infinite.resolve(&StreamConfig::default()));
    let compact = ("cleanup.policy", "compact");
    let exposed = (EXPOSED_STREAM, "s");
    for (settings, mut stream, expected) in [
        (vec![compact], None, Some(WEEK_SECS)),
        (vec![compact], existing.clone(), None),
        (vec![compact, exposed], existing, None),
    ] {
        let mut cluster = Registry::default();
        cluster.create("t", 1, 1, &settings);
        assert_eq!(cluster.bind(&mut stream), None);
        cluster.alter("cleanup.policy", EditKind::Set, "delete");
        assert_eq!(cluster.bind(&mut stream), expected);
        for secs in [WEEK_SECS, 1] {
            cluster.alter("retention.ms", EditKind::Set, &format!("{secs}000"));
            assert_eq!(cluster.bind(&mut stream), Some(secs));
        }
        cluster.alter("retention.ms", EditKind::Reset, "");
        assert_eq!(cluster.bind(&mut stream), Some(WEEK_SECS));
    }
}

#[test]
fn partitions_that_a_client_adds_without_the_right_to_adopt_do_not_inherit_it() {
    let mut cluster = Registry::default();
    cluster.create("t", 1, 1, &[]);
    cluster.change("t", 1, TopicChange::Grow { partitions_count: 2, may_adopt: false });
    let may_adopt = |index| matches!(cluster.plan("t").action(index), PartitionAction::Bind { may_adopt: true, .. });
    assert_eq!([0, 1].map(may_adopt), [true, false]);
}

#[test]
fn collecting_edits_stops_at_the_first_repeated_setting() {
    let endless = std::iter::repeat_with(|| ConfigEdit::new("retention.ms", EditKind::Set, "1"));
    assert_eq!(ConfigEdit::collect(endless).unwrap_err().reason, RefusalReason::InvalidRequest);
}

#[test]
fn invalid_settings_are_refused() {
    let mut cluster = Registry::default();
    cluster.create("t", 1, 1, &[(STORAGE_CLASS, "express"), ("max.compaction.lag.ms", "5")]);
    for (name, kind, value) in [
        ("no.such.setting", EditKind::Set, "1"),
        ("retention.ms", EditKind::Set, "-2"),
        ("retention.ms", EditKind::Append, "1"),
        ("cleanup.policy", EditKind::Append, "shred"),
        ("min.cleanable.dirty.ratio", EditKind::Set, "NaN"),
        ("min.compaction.lag.ms", EditKind::Set, "6"),
        (STORAGE_CLASS, EditKind::Reset, ""),
        (EXPOSED_STREAM, EditKind::Set, "s"),
    ] {
        assert_eq!(cluster.alter(name, kind, value), Some(RefusalReason::InvalidConfig), "{name}={value}");
    }
    cluster.change("t", 1, TopicChange::Alter { edits: vec![], resets_others: true });
    assert_eq!(cluster.topic("t").config.explicit.keys().collect::<Vec<_>>(), [STORAGE_CLASS]);
}

#[test]
fn the_settings_are_sorted_and_their_defaults_are_canonical() {
    assert!(TOPIC_SETTINGS.is_sorted_by(|a, b| a.name < b.name));
    for (setting, default) in TOPIC_SETTINGS.iter().filter_map(|setting| Some((setting, setting.default?))) {
        assert_eq!(setting.normalize(default).as_deref(), Ok(default));
    }
}

#[test]
fn no_stream_belongs_to_two_topics() {
    let mut cluster = Registry::default();
    cluster.create("t", 1, 1, &[]);
    assert_eq!(cluster.create("a", 2, 1, &[(EXPOSED_STREAM, "t/5")]), Some(RefusalReason::NotAllowed));
    assert_eq!(cluster.create("a", 2, 2, &[(EXPOSED_STREAM, "u/5")]), Some(RefusalReason::InvalidPartitions));
    assert_eq!(cluster.create("a", 2, 1, &[(EXPOSED_STREAM, "u/5")]), None);
    assert_eq!(cluster.create("b", 3, 1, &[(EXPOSED_STREAM, "u/5")]), Some(RefusalReason::NotAllowed));
    assert_eq!(cluster.create("b", 3, 1, &[(EXPOSED_STREAM, "u/log")]), None);
    assert_eq!(cluster.create("u", 4, 1, &[]), Some(RefusalReason::NotAllowed));
    cluster.change("a", 2, TopicChange::Delete);
    assert_eq!(cluster.plan("a").action(0), PartitionAction::Unbind(TopicId(2)));
    cluster.sync("a");
    assert_eq!(cluster.create("u", 4, 1, &[]), None);
}

#[test]
fn a_node_keeps_its_broker_id_when_its_address_changes() {
    let mut cluster = Registry::default();
    for (node, port) in [(90, 1), (40, 2), (90, 3)] {
        cluster.request(RegistryRequest::RegisterListeners {
            node,
            host: "h".to_owned(),
            port,
            rack: None,
            named_listeners: Vec::new(),
        });
    }
    let view = cluster.view();
    assert_eq!([90, 40].map(|node| view.broker(node).map(|it| (it.id, it.port))), [Some((1, 3)), Some((2, 2))]);
}

#[test]
fn a_broker_has_an_address_only_on_the_listeners_of_its_latest_registration() {
    let mut cluster = Registry::default();
    let ports = |cluster: &Registry| {
        let view = cluster.view();
        [DEFAULT_LISTENER, "external", "other"].map(|name| view.broker(9).map(|it| it.on_listener(name).port))
    };
    let named_listeners = vec![ListenerAddress { name: "external".to_owned(), host: "e".to_owned(), port: 2 }];
    let host = "h".to_owned();
    cluster.request(RegistryRequest::RegisterListeners { node: 9, host, port: 1, rack: None, named_listeners });
    assert_eq!(ports(&cluster), [Some(1), Some(2), Some(0)]);
    cluster.request(RegistryRequest::RegisterListeners {
        node: 9,
        host: "h".to_owned(),
        port: 1,
        rack: None,
        named_listeners: Vec::new(),
    });
    assert_eq!(ports(&cluster), [Some(1), Some(0), Some(0)]);
}

#[test]
fn the_id_of_a_removed_broker_is_not_used_again() {
    let mut cluster = Registry::default();
    let register = |cluster: &mut Registry, node| {
        cluster.request(RegistryRequest::RegisterListeners {
            node,
            host: "h".to_owned(),
            port: 1,
            rack: None,
            named_listeners: Vec::new(),
        });
    };
    register(&mut cluster, 90);
    register(&mut cluster, 40);
    remove_brokers(&mut cluster.0, |node| node == 40);
    remove_brokers(&mut cluster.0, |node| node == 90);
    assert!(cluster.view().has_brokers(), "the markers of open transactions must still be delivered");
    register(&mut cluster, 70);
    let view = cluster.view();
    assert_eq!([90, 40, 70].map(|node| view.broker(node).map(|it| it.id)), [None, None, Some(3)]);
}

#[test]
fn the_topics_version_of_a_basin_ignores_other_basins_and_never_falls() {
    let mut cluster = Registry::default();
    cluster.create("a", 1, 1, &[]);
    let (key, value) = cluster.0.iter().find(|(key, _)| key[0] == RowKind::Topic as u8).expect("a topic row");
    let mut view = cluster.view();
    let basin = view.all_topics().next().expect("a topic").basin;
    let other = BasinId(u64::MAX);
    let created = view.topics_version(basin);
    view.apply(&rows::key(RowKind::Topic, other, b"a"), Some(value));
    assert_eq!(view.topics_version(basin), created);
    view.apply(key, None);
    assert!(view.topics_version(basin) > created);
}

#[test]
fn the_feature_level_and_the_counter_never_decrease() {
    let mut cluster = Registry::default();
    for level in [2, 1] {
        cluster.request(RegistryRequest::RaiseFeatureLevel { level });
    }
    assert_eq!(cluster.view().feature_level(), 2);
    let ids = [5, 5, 1, 6].map(|wall_ms| handle(&mut cluster.0, at(wall_ms), RegistryRequest::AllocateProducerId));
    assert_eq!(ids, [5000, 5001, 5002, 6000].map(RegistryResponse::ProducerId));
}

#[test]
fn the_report_of_the_latest_rewinds_is_published() {
    let mut cluster = Registry::default();
    let aborted = vec![AbortedPart { producer_id: 7, first_offset: Some(0), ..AbortedPart::default() }];
    let report = RewindReport { rewinds: vec![0, RESTORE_TERM_STEP], aborted, aborted_count: 1 };
    let request = RegistryRequest::RecordRewinds(report.clone());
    cluster.request(RegistryRequest::decode(&request.encode()).unwrap());
    assert_eq!(**cluster.view().rewind_report(), report);
    assert_eq!([0, 1, 2].map(|group| report.rewind_of(group)), [0, RESTORE_TERM_STEP, 0]);
}

#[test]
fn the_start_of_the_latest_backup_is_published_and_is_never_in_the_future() {
    let mut cluster = Registry::default();
    assert_eq!(cluster.view().last_backup_started_ms(), 0);
    let published = [500, 400, 600, 9000].map(|started_ms| {
        cluster.request(RegistryRequest::RecordBackup { started_ms });
        cluster.view().last_backup_started_ms()
    });
    assert_eq!(published, [500, 500, 600, 1000]);
}

const fn at(wall_ms: u64) -> Time {
    Time { mono_ms: 0, wall_ms, term: 1 }
}

#[test]
fn a_topic_is_neither_reconciled_nor_changed_until_its_restore_finishes_or_it_is_deleted() {
    let begin = |restore_id| TopicChange::BeginRestore { restore_id, partitions_count: 2, settings: Vec::new() };
    for end in [TopicChange::FinishRestore, TopicChange::Delete] {
        let mut cluster = Registry::default();
        assert_eq!(cluster.change("t", 1, begin(7)), None);
        assert_eq!(cluster.change("t", 2, begin(7)), None, "another run continues it");
        assert_eq!(cluster.change("t", 3, begin(8)), Some(RefusalReason::TopicExists));
        assert_eq!(cluster.create("t", 4, 1, &[]), Some(RefusalReason::TopicExists));
        assert_eq!(cluster.alter("retention.ms", EditKind::Set, "1"), Some(RefusalReason::NotAllowed));
        let grow = TopicChange::Grow { partitions_count: 3, may_adopt: true };
        assert_eq!(cluster.change("t", 1, grow), Some(RefusalReason::NotAllowed));
        assert_eq!(cluster.view().unsynced_topics().count(), 0);
        assert_eq!(cluster.change("t", 1, end), None);
        assert_eq!(cluster.view().unsynced_topics().count(), 1);
    }
}
