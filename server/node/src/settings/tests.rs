//! Tests of parsing, validation and precedence of settings: flag, then environment, then file, then default.

use clap::{Command, FromArgMatches};

use super::print::Source;
use super::*;

pub(super) fn load(args: &[&str]) -> anyhow::Result<LoadedSettings> {
    load_with(args, &[])
}

pub(super) fn load_with(args: &[&str], variables: &[(&str, &str)]) -> anyhow::Result<LoadedSettings> {
    let environment = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
    let command = ServeArgs::augment_args(Command::new("serve").no_binary_name(true));
    let matches = command.try_get_matches_from(args)?;
    let mut loaded = ServeArgs::from_arg_matches(&matches)?.load_with(&environment)?;
    // `cli::sizing` chooses this default for the machine. Without it, the settings are invalid.
    loaded.settings.worker_bytes_max = WORKER_BYTES_MIN;
    Ok(loaded)
}

/// Returns the message of an error as the operator sees it.
#[track_caller]
pub(super) fn error_text<T: std::fmt::Debug>(result: anyhow::Result<T>) -> String {
    format!("{:#}", result.expect_err("invalid settings"))
}

pub(super) fn file(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("millrace.toml");
    std::fs::write(&path, text).expect("the file is written");
    let path = path.display().to_string();
    (dir, path)
}

fn source_of(loaded: &LoadedSettings, name: &str) -> Source {
    loaded.resolved.iter().find(|s| s.name == name).expect("a setting of this name").source
}

#[test]
fn flag_overrides_file_and_file_overrides_default() {
    let (_dir, path) = file("listen = \"127.0.0.1:9000\"\nworkers = 3\nsegment-bytes = \"64MiB\"\n");
    let loaded = load(&["--config", &path, "--workers", "7"]).expect("valid settings");
    assert_eq!(loaded.settings.workers, 7);
    assert_eq!(loaded.settings.listen.port(), 9000);
    assert_eq!(loaded.settings.segment_bytes, ByteSize(64 << 20));
    assert_eq!(source_of(&loaded, "workers"), Source::Flag("workers"));
    assert_eq!(source_of(&loaded, "listen"), Source::File);
    assert_eq!(source_of(&loaded, "data"), Source::Default);
}

#[test]
fn the_short_help_lists_the_common_settings_and_the_long_help_lists_all() {
    let listed = |help: String| -> Vec<&str> {
        let is_listed =
            |info: &&SettingInfo| ['=', ']'].iter().any(|end| help.contains(&format!("{}{end}", info.variable)));
        SETTINGS.iter().filter(is_listed).map(|info| info.flag).collect()
    };
    let mut command = ServeArgs::augment_args(Command::new("serve"));
    assert_eq!(listed(command.render_help().to_string()), info::COMMON_SETTINGS);
    assert_eq!(listed(command.render_long_help().to_string()).len(), SETTINGS.len());
}

#[test]
fn variable_ranks_between_flag_and_file_unless_it_is_empty() {
    let (_dir, path) = file("workers = 1\n");
    let workers = |args: &[&str], value| {
        let args = [&["--config", &path], args].concat();
        load_with(&args, &[("MILLRACE_WORKERS", value)]).expect("valid").settings.workers
    };
    assert_eq!([workers(&["--workers", "3"], "2"), workers(&[], "2"), workers(&[], "")], [3, 2, 1]);
    assert!(error_text(load_with(&[], &[("MILLRACE_ROOT_TOKEN", "")])).contains("set but empty"));
}

#[test]
fn unknown_key_error_names_a_similar_key() {
    for (key, expected) in [
        ("lisen", "did you mean `listen`?"),
        ("groups", "did you mean `raft-groups`?"),
        ("audit-retention-days", "did you mean `audit-retention`?"),
        ("colour", "see `millrace serve --help`"),
    ] {
        let (_dir, path) = file(&format!("{key} = 1\n"));
        let error = error_text(load(&["--config", &path]));
        assert!(error.contains(&format!("unknown key `{key}`")) && error.contains(expected), "{error}");
    }
}

#[test]
fn parse_error_gives_the_line_number_without_leaking_secrets() {
    for (mistake, expected) in [
        ("root_token = \"s3cret-s3cret-s3cret\"", "`root_token`"),
        ("root-token = s3cret-s3cret-s3cret", "in quotes"),
        ("root-token = \"s3cret-s3cret-s3cret", "in quotes"),
        ("root-token = 33333333333333333", "in quotes"),
        ("root-token = \"s3cret-s3cret-s3cret\"\nroot-token = \"s3cret-s3cret-s3cret\"", "once"),
        ("workers = \"many\"", "whole number from 0 to 65535, or `auto`"),
        ("basins-max = \"many\"", "\"many\""),
    ] {
        let (_dir, path) = file(&format!("shards = 1\n{mistake}\n"));
        let error = error_text(load(&["--config", &path]));
        assert!(error.contains("line 2") || error.contains("line 3"), "{error}");
        assert!(error.contains(expected) && !error.contains("s3cret") && !error.contains("33333"), "{error}");
    }
}

#[test]
fn switches_may_be_given_bare_or_with_a_value() {
    assert!(load(&["--insecure"]).expect("valid").settings.insecure);
    assert!(!load(&["--insecure=false"]).expect("valid").settings.insecure);
    assert!(!load(&[]).expect("valid").settings.insecure);
}

#[test]
fn plain_http_beyond_loopback_requires_insecure() {
    assert!(load(&["--listen", "[::1]:1"]).expect("valid").settings.check().is_ok());
    let open = load(&["--listen", "0.0.0.0:8080"]).expect("valid").settings;
    assert!(error_text(open.check()).contains("--insecure"));
}

#[test]
fn insecure_needs_a_credential_or_a_choice_of_auth() {
    let insecure =
        |more: &[&str]| load(&[&["--listen", ":8080", "--insecure"], more].concat()).expect("valid").settings;
    for undecided in [&[][..], &["--auth", "auto"]] {
        assert!(error_text(insecure(undecided).check()).contains("--auth off"), "{undecided:?}");
    }
    for (args, requires_tokens) in [
        (["--auth", "off"], false),
        (["--auth", "required"], true),
        (["--root-token", "a-root-token-of-the-tests"], true),
    ] {
        let settings = insecure(&args);
        assert!(settings.check().is_ok(), "{args:?}");
        assert_eq!(settings.requires_tokens(), requires_tokens, "{args:?}");
    }
}

#[test]
fn a_root_token_makes_tokens_required_and_is_never_shown() {
    let secret = "a-root-token-of-the-tests";
    let loaded = load(&["--root-token", secret]).expect("valid");
    assert_eq!(loaded.settings.root_token.get(), Some(secret));
    assert!(loaded.settings.requires_tokens() && !load(&[]).expect("valid").settings.requires_tokens());
    let printed: String = loaded.resolved.iter().map(|s| format!("{s}\n")).collect();
    assert!(printed.contains("root-token = \"***\""), "{printed}");
    assert!(!printed.contains(secret) && !format!("{loaded:?}").contains(secret));
    let (_dir, path) = file(&format!("{secret}\n"));
    assert_eq!(load(&["--root-token-file", &path]).expect("valid").settings.root_token.get(), Some(secret));
    for bad in ["short", "has a blank in its middle", "***"] {
        let error = error_text(load(&["--root-token", bad]));
        assert!(error.contains("16 to 512") && !error.contains(bad), "{error}");
        let (_dir, path) = file(bad);
        let error = error_text(load(&["--root-token-file", &path]));
        assert!(error.contains("16 to 512") && !error.contains(bad), "{error}");
    }
    let (_dir, empty) = file(" \n");
    let (_other, settings) = file("root-token = \"\"\n");
    for given in
        [["--root-token", ""], ["--root-token-file", ""], ["--root-token-file", &empty], ["--config", &settings]]
    {
        assert!(error_text(load(&given)).contains("set but empty"), "{given:?}");
    }
    assert!(error_text(load(&["--root-token-file", "/nowhere/at-all"])).contains("/nowhere/at-all"));
    assert!(error_text(load(&["--root-token", secret, "--root-token-file", &path])).contains("one of them"));
}

#[test]
fn token_requirement_follows_the_address_and_auth_mode() {
    for (args, expected) in [
        (&["--auth", "required"][..], true),
        (&["--listen", "0.0.0.0:80"], true),
        (&["--listen", "0.0.0.0:80", "--insecure"], true),
        (&["--listen", "0.0.0.0:80", "--insecure", "--auth", "required"], true),
        (&["--auth", "off"], false),
    ] {
        assert_eq!(load(args).expect("valid").settings.requires_tokens(), expected, "{args:?}");
    }
    for (args, expected) in [
        (&["--auth", "required"][..], false),
        (&["--listen", "0.0.0.0:80", "--insecure", "--auth", "off"], true),
        (&["--listen", "0.0.0.0:80", "--insecure", "--auth", "required"], false),
        (&["--listen", "0.0.0.0:80", "--insecure", "--auth", "required", "--metrics-no-auth"], true),
    ] {
        assert_eq!(load(args).expect("valid").settings.serves_metrics_without_auth(), expected, "{args:?}");
    }
    let both = load(&["--auth", "off", "--root-token", "a-root-token-of-the-tests"]).expect("valid").settings;
    assert!(error_text(both.check()).contains("auth"));
}

#[test]
fn printed_config_is_a_valid_settings_file() {
    let printed: String =
        load(&["--driver", "glommio"]).expect("valid").resolved.iter().map(|s| format!("{s}\n")).collect();
    let (_dir, path) = file(&printed);
    let again = load(&["--config", &path]).expect("valid settings");
    assert_eq!(again.settings.driver, DriverChoice::Glommio);
}

#[test]
fn parse_error_names_the_setting_its_source_and_the_allowed_values() {
    for (args, expected) in [
        (["--workers", "many"], ["workers is `many` (flag --workers)", "whole number from 0 to 65535"]),
        (["--driver", "fast"], ["driver is `fast` (flag --driver)", "auto, inline, glommio"]),
        (["--cache-bytes-max", "lots"], ["cache-bytes-max is `lots`", "GiB"]),
        (["--listen", "nowhere"], ["listen is `nowhere`", "PORT"]),
    ] {
        let error = error_text(load(&args));
        assert!(expected.iter().all(|part| error.contains(part)), "{error}");
    }
    assert!(load(&["--data", ""]).expect("rejected only by the check").settings.check().is_err());
}

#[test]
fn booleans_and_choices_are_case_insensitive() {
    for (text, expected) in [("YES", true), ("On", true), ("1", true), ("true", true), ("no", false), ("OFF", false)] {
        assert_eq!(load(&[&format!("--insecure={text}")]).expect("valid").settings.insecure, expected, "{text}");
    }
    assert!(error_text(load(&["--insecure=maybe"])).contains("yes"));
    assert_eq!(load(&["--auth", "Required"]).expect("valid").settings.auth, AuthChoice::Required);
}

#[test]
fn reload_reports_the_changed_keys() {
    let (_dir, path) = file("log-filter = \"info\"\nworkers = 1\n");
    let before = load(&["--config", &path]).expect("valid").file.expect("there is one");
    std::fs::write(&path, "log-filter = \"debug\"\nworkers = 2\n").expect("the file is written");
    let again = before.reload().expect("valid");
    assert_eq!((again.log_filter.as_deref(), again.changed), (Some("debug"), vec!["workers"]));
    let overridden = load(&["--config", &path, "--log-filter", "warn"]).expect("valid").file.expect("there is one");
    assert_eq!(overridden.reload().expect("valid").log_filter, None, "the flag wins");
}

#[test]
fn a_setting_that_delays_erasure_is_an_error_only_with_an_explicit_deadline() {
    let slow = ["--tier-orphan-age", "100d"];
    let loaded = load(&slow).expect("valid");
    assert!(loaded.settings.check().is_ok());
    assert!(loaded.warnings.iter().any(|warning| warning.contains("erasure deadline of 28d")));
    let explicit = load(&[&slow[..], &["--erasure-deadline", "7d"]].concat()).expect("the flags are valid");
    assert!(error_text(explicit.settings.check()).contains("erasure deadline of 7d"));
}

#[test]
fn secret_file_readable_by_others_produces_a_warning() {
    use std::os::unix::fs::PermissionsExt as _;
    let (_dir, path) = file("a-root-token-of-the-tests\n");
    for (mode, count) in [(0o600, 0), (0o640, 1), (0o604, 1)] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("the test owns the file");
        let loaded = load(&["--root-token-file", &path]).expect("valid");
        let warned = loaded.warnings.iter().filter(|warning| warning.contains(&path)).count();
        assert_eq!(warned, count, "{mode:o}: {:?}", loaded.warnings);
    }
}
