//! Tests of a topic's default retention, and of the settings that AlterConfigs omits.

use model::FeatureLevel;

use super::*;

type Pairs<'a> = &'a [(&'a str, &'a str)];

const HOUR: RetentionPolicy = RetentionPolicy::AgeSecs(3600);
const WEEK: RetentionPolicy = RetentionPolicy::DEFAULT;
const FOR_EVER: RetentionPolicy = RetentionPolicy::Infinite;

fn edits(settings: Pairs<'_>) -> Vec<ConfigEdit> {
    settings.iter().map(|(name, value)| edit(name, EditKind::Set, value)).collect()
}

/// Returns a registry with the topic `t`, created as the leader does.
fn with_topic(default: RetentionPolicy, settings: Pairs<'_>) -> Registry {
    let settings = edits(settings);
    let change = TopicChange::Create { partitions_count: 1, settings, may_adopt: true, replication_factor: None };
    let name = "t".try_into().unwrap();
    let mut request =
        RegistryRequest::Topic(TopicRequest { basin: BASIN, name, id: TopicId(1), validate_only: false, change });
    request.set_default_retention(default);
    let mut registry = Registry::default();
    registry.request(request);
    registry
}

#[test]
fn a_topic_keeps_its_default_apart_from_its_settings_and_a_reset_returns_to_it() {
    for (default, expected) in [(FOR_EVER, None), (HOUR, Some(3600)), (WEEK, Some(WEEK_SECS))] {
        let mut cluster = with_topic(default, &[]);
        let mut stream = None;
        assert_eq!(cluster.bind(&mut stream), expected);
        assert!(cluster.topic("t").config.explicit.is_empty());
        cluster.alter("retention.ms", EditKind::Set, "5000");
        assert_eq!(cluster.bind(&mut stream), Some(5));
        cluster.alter("retention.ms", EditKind::Reset, "");
        assert_eq!(cluster.bind(&mut stream), expected);
        assert_eq!(cluster.alter(DEFAULT_RETENTION, EditKind::Set, "1"), Some(RefusalReason::InvalidConfig));
    }
}

#[test]
fn the_default_never_shortens_an_adopted_stream() {
    let mut cluster = with_topic(HOUR, &[]);
    let mut stream = Some(ResolvedStreamConfig::default());
    assert_eq!(cluster.bind(&mut stream), Some(WEEK_SECS));
    cluster.alter("retention.ms", EditKind::Set, "-1");
    assert_eq!(cluster.bind(&mut stream), None);
    cluster.alter("retention.ms", EditKind::Reset, "");
    assert_eq!(cluster.bind(&mut stream), None);
}

#[test]
fn no_default_is_stored_before_the_finalization() {
    let mut previous = Registry::default();
    previous.create("t", 1, 1, &[]);
    for configured in [HOUR, FOR_EVER] {
        assert_eq!(with_topic(retention_of_new_topics(FeatureLevel::PREVIOUS, configured), &[]).0, previous.0);
        assert_eq!(retention_of_new_topics(FeatureLevel::LATEST, configured), configured);
    }
}

#[test]
fn an_omitted_setting_is_reset_unless_records_would_be_removed_sooner() {
    let compact = ("cleanup.policy", "compact");
    let delete = ("cleanup.policy", "delete");
    let unlimited = ("retention.ms", "-1");
    let day = ("retention.ms", "86400000");
    let size = ("retention.bytes", "0");
    let lags = [("delete.retention.ms", "86400001"), ("min.compaction.lag.ms", "1")];
    let cases: [(RetentionPolicy, Pairs<'_>, Pairs<'_>, Pairs<'_>); 13] = [
        (WEEK, &[unlimited], &[], &[unlimited]),
        (WEEK, &[unlimited], &[day], &[day]),
        (HOUR, &[day], &[], &[day]),
        (WEEK, &[day, size], &[], &[]),
        (FOR_EVER, &[unlimited], &[], &[]),
        (WEEK, &[compact], &[], &[compact]),
        (WEEK, &[compact], &[delete], &[delete]),
        (FOR_EVER, &[compact], &[], &[]),
        (FOR_EVER, &[compact], &[day], &[compact, day]),
        (FOR_EVER, &[compact], &[size], &[compact, size]),
        (WEEK, &[("cleanup.policy", "compact,delete")], &[], &[]),
        (WEEK, &lags, &[], &lags),
        (WEEK, &[("delete.retention.ms", "1"), ("max.compaction.lag.ms", "1")], &[], &[]),
    ];
    for (default, before, named, expected) in cases {
        let mut cluster = with_topic(default, before);
        assert_eq!(cluster.change("t", 1, TopicChange::Alter { edits: edits(named), resets_others: true }), None);
        let topic = cluster.topic("t");
        let after: Vec<_> = topic.config.explicit.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(after, expected, "{default:?}, {before:?}, {named:?}");
    }
}
