//! Tests that the spellings of version 0.7.0 keep their meaning, and of the warnings about spellings.

use model::FeatureLevel;

use super::tests::{error_text, file, load, load_with};
use super::{LoadedSettings, SETTINGS};

/// Lines of a settings file of version 0.7.0, each with its current spelling.
const RESPELLED: &[(&str, &str)] = &[
    ("groups = 7", "raft-groups = 7"),
    ("election-timeout-ms = 1500", r#"election-timeout = "1500ms""#),
    ("busy-poll-us = 65535", r#"busy-poll = "65535us""#),
    ("busy-poll-us = 0", r#"busy-poll = "off""#),
    ("kafka-initial-rebalance-delay-ms = 0", r#"kafka-initial-rebalance-delay = "0s""#),
    ("kafka-session-timeout-ms-min = 100", r#"kafka-session-timeout-min = "100ms""#),
    ("kafka-consumer-session-timeout-ms = 30_000", r#"kafka-consumer-session-timeout = "30s""#),
    ("kafka-consumer-heartbeat-interval-ms = 500", r#"kafka-consumer-heartbeat-interval = "500ms""#),
    ("kafka-offsets-retention-secs = 3600", r#"kafka-offsets-retention = "1h""#),
    ("kafka-transaction-timeout-ms-max = 60000", r#"kafka-transaction-timeout-max = "1m""#),
    ("kafka-transactional-id-retention-secs = 86400", r#"kafka-transactional-id-retention = "1d""#),
    ("kafka-lag-interval-secs = 30", r#"kafka-lag-interval = "30s""#),
    ("kafka-lag-interval-secs = 0", r#"kafka-lag-interval = "off""#),
    ("tier-flush-secs = 5", r#"tier-flush = "5s""#),
    ("tier-orphan-age-secs = 600", r#"tier-orphan-age = "10m""#),
    ("audit-retention-days = 400", r#"audit-retention = "400d""#),
    ("audit-retention-days = 0", r#"audit-retention = "infinite""#),
    ("audit-change-rate = 0", r#"audit-change-rate = "off""#),
    ("workers = 0", r#"workers = "auto""#),
    (r#"log-bytes-max = "0B""#, r#"log-bytes-max = "auto""#),
    (r#"drives = "/a,/b""#, r#"drives = ["/a", "/b"]"#),
    (r#"join = "a:1,b:1""#, r#"join = ["a:1", "b:1"]"#),
    (
        r#"kafka-listeners = "name=a,listen=127.0.0.1:1;name=b,listen=127.0.0.1:2""#,
        r#"kafka-listeners = ["name=a,listen=127.0.0.1:1", "name=b,listen=127.0.0.1:2"]"#,
    ),
    (
        r#"token-limits = "appends-per-second=5, burst-ms=50""#,
        r#"token-limits = ["appends-per-second=5", "burst=50ms"]"#,
    ),
];

fn load_file(text: &str) -> anyhow::Result<LoadedSettings> {
    let (_dir, path) = file(text);
    load(&["--config", &path])
}

fn values(loaded: &LoadedSettings) -> Vec<String> {
    loaded.resolved.iter().map(|setting| setting.value.clone()).collect()
}

/// Returns the numbers of warnings before and after the finalization of an upgrade from version 0.7.0.
fn warning_counts(loaded: &LoadedSettings) -> [usize; 2] {
    [FeatureLevel::BASE, FeatureLevel::LATEST].map(|level| loaded.spelling_warnings(level).len())
}

#[test]
fn an_old_spelling_means_the_same_as_a_key_a_flag_and_a_variable() {
    for (old, current) in RESPELLED {
        let (key, value) = old.split_once(" = ").expect("a key and a value");
        let value = value.replace(['"', '_'], "");
        let variable = format!("MILLRACE_{}", key.replace('-', "_").to_uppercase());
        let expected = values(&load_file(current).expect(current));
        for loaded in [load_file(old), load(&[&format!("--{key}"), &value]), load_with(&[], &[(&variable, &value)])] {
            let loaded = loaded.expect(old);
            assert_eq!(values(&loaded), expected, "{old}");
            assert_eq!(loaded.warnings, [""; 0], "{old}");
        }
    }
}

#[test]
fn an_old_spelling_causes_a_warning_with_the_current_one_only_after_finalization() {
    for (old, current) in RESPELLED {
        let loaded = load_file(old).expect(old);
        assert_eq!(warning_counts(&loaded), [0, 1], "{old}");
        let warning = loaded.spelling_warnings(FeatureLevel::LATEST).concat();
        let (key, _) = old.split_once(' ').expect("a key");
        assert!(warning.starts_with(key) && warning.contains(&format!("Write `{current}`")), "{warning}");
    }
    let loaded = load_with(&["--workers=0"], &[("MILLRACE_TIER_FLUSH_SECS", "120")]).expect("valid");
    let warnings = loaded.spelling_warnings(FeatureLevel::LATEST).concat();
    assert!(warnings.contains("`--workers auto`") && warnings.contains("`MILLRACE_TIER_FLUSH=2m`"), "{warnings}");
}

#[test]
fn a_new_spelling_causes_a_warning_only_while_a_rollback_is_possible() {
    let added = [r#"allowed-hosts = ["a.example"]"#, r#"scrub-interval = "30d""#, r#"erasure-deadline = "3d""#];
    for line in RESPELLED.iter().skip(1).map(|(_, current)| *current).chain(added) {
        assert_eq!(warning_counts(&load_file(line).expect(line)), [1, 0], "{line}");
    }
    let unchanged = load(&["--raft-groups=7", "--join=a:1,b:1", "--token-limits=sessions=5"]).expect("valid");
    assert_eq!(warning_counts(&unchanged), [0, 0]);
}

#[test]
fn zero_is_the_old_spelling_of_a_rate_limit_that_is_off() {
    let old = load(&["--token-limits=bytes-per-second=0B,sessions=0"]).expect("valid");
    let current = load(&["--token-limits=bytes-per-second=off,sessions=off"]).expect("valid");
    assert_eq!(values(&old), values(&current));
    assert_eq!(warning_counts(&old), [0, 1]);
    assert_eq!(warning_counts(&current), [1, 0]);
}

#[test]
fn an_overridden_line_of_the_file_still_prevents_a_rollback() {
    let (_dir, path) = file(r#"workers = "auto""#);
    let loaded = load(&["--config", &path, "--workers=2"]).expect("valid");
    assert!(loaded.spelling_warnings(FeatureLevel::BASE).concat().contains("workers (file)"));
}

#[test]
fn the_suggested_array_keeps_unusual_characters() {
    let loaded = load_file("drives = \"/a\\\"b,/e\u{301}\"").expect("valid");
    let suggested = loaded.resolved.iter().find(|setting| setting.name == "drives").expect("a setting");
    assert_eq!(load_file(&suggested.current_spelling()).expect("valid").settings.drives, loaded.settings.drives);
}

#[test]
fn a_warning_omits_the_credentials_in_a_url() {
    let loaded = load_file(r#"tier-express = "s3://key:s3cret@a,s3://key:s3cret@b""#).expect("valid");
    let warning = loaded.spelling_warnings(FeatureLevel::LATEST).concat();
    assert!(warning.contains("Write an array") && !warning.contains("s3cret"), "{warning}");
}

#[test]
fn the_sources_keep_their_precedence_across_spellings() {
    let (_dir, path) = file(r#"tier-flush = "1s""#);
    let flush = |args: &[&str], variables| {
        load_with(&[&["--config", &path], args].concat(), variables).expect("valid").settings.tier_flush.to_string()
    };
    assert_eq!(flush(&[], &[("MILLRACE_TIER_FLUSH_SECS", "2")]), "2s");
    assert_eq!(flush(&[], &[("MILLRACE_TIER_FLUSH_SECS", "2"), ("MILLRACE_TIER_FLUSH", "3s")]), "3s");
    assert_eq!(flush(&["--tier-flush-secs=4"], &[("MILLRACE_TIER_FLUSH", "3s")]), "4s");
}

#[test]
fn respelling_the_file_requires_no_restart() {
    let (_dir, path) = file("tier-flush-secs = 120\nworkers = 0\ndrives = \"/a,/b\"");
    let before = load(&["--config", &path]).expect("valid").file.expect("there is one");
    std::fs::write(&path, "tier-flush = \"2m\"\nworkers = \"auto\"\ndrives = [\"/a\", \"/b\"]").expect("written");
    assert_eq!(before.reload().expect("valid").changed, [""; 0]);
}

#[test]
fn a_mixed_spelling_is_an_error_with_a_remedy() {
    for (line, expected) in [
        ("tier-flush = 60", "a duration with a unit"),
        (r#"tier-flush-secs = "60s""#, "To give a unit, use `tier-flush`"),
        (r#"audit-retention = "0d""#, "or `infinite`"),
        ("scrub-interval = 0", "or `off`"),
        (r#"workers = "off""#, "or `auto`"),
        (r#"drives = ["/a,/b"]"#, "its own string"),
        (r#"join = ["a:1", ""]"#, "an item is empty"),
        (r#"workers = "2""#, "without quotes"),
        (r#"tier-flush-secs = "30""#, "without quotes"),
        (r#"token-limits = "appends-per-second=5,burst-ms=1.5""#, "whole number"),
        ("join = [1]", "array of strings"),
        ("groups = 7\nraft-groups = 8", "former name"),
    ] {
        let error = error_text(load_file(line));
        assert!(error.contains(expected), "{error}");
    }
    assert!(error_text(load(&["--tier-flush=1s", "--tier-flush-secs=2"])).contains("former name"));
}

#[test]
fn no_current_name_has_a_unit() {
    let has_unit = |flag: &&str| flag.split('-').any(|word| ["us", "ms", "secs", "days"].contains(&word));
    assert_eq!(SETTINGS.iter().map(|info| info.flag).find(has_unit), None);
}
