//! Tests of the forms of values: units, the words that stand for zero, and arrays.

use super::SETTINGS;
use super::syntax::Syntax;
use super::tests::{error_text, file, load, load_with};

fn error_of_file(text: &str) -> String {
    let (_dir, path) = file(text);
    error_text(load(&["--config", &path]))
}

#[test]
fn zero_is_an_error_that_names_the_word_for_it() {
    for info in SETTINGS {
        let Syntax::ZeroAs(word) = info.syntax else { continue };
        let flag = format!("--{}", info.flag);
        assert!(load(&[&flag, word]).is_ok(), "{flag}");
        for error in [
            error_text(load(&[&flag, "0"])),
            error_text(load_with(&[], &[(info.variable, "0")])),
            error_of_file(&format!("{} = 0", info.flag)),
        ] {
            assert!(error.contains("must not be zero") && error.ends_with(&format!("or `{word}`")), "{error}");
        }
    }
}

#[test]
fn a_list_in_the_file_must_be_an_array() {
    for info in SETTINGS.iter().filter(|info| matches!(info.syntax, Syntax::List(_))) {
        for value in [r#""""#, r#""s3://key:s3cret@a,s3://b""#, "[1]"] {
            let error = error_of_file(&format!("{} = {value}", info.flag));
            assert!(error.contains("must be an array of strings") && !error.contains("s3cret"), "{error}");
        }
    }
}

#[test]
fn a_value_in_the_wrong_form_is_an_error_with_a_remedy() {
    for (line, expected) in [
        ("tier-flush = 60", "a duration with a unit"),
        ("busy-poll = 200", "a duration with a unit"),
        (r#"audit-retention = "0d""#, "expected `infinite`"),
        (r#"log-bytes-max = "0B""#, "or `auto`"),
        (r#"workers = "off""#, "or `auto`"),
        (r#"workers = "2""#, "without quotes"),
        (r#"drives = ["/a,/b"]"#, "its own string"),
        (r#"join = ["a:1", ""]"#, "an item is empty"),
        (r#"token-limits = ["sessions=0"]"#, "`sessions=off`"),
        (r#"token-limits = ["appends-per-second=5", "burst-ms=50"]"#, "burst and sessions"),
    ] {
        let error = error_of_file(line);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_printed_array_keeps_unusual_characters() {
    let loaded = load(&["--drives", "/a\"b,/e\u{301}"]).expect("valid");
    let (_dir, path) = file(&loaded.printed());
    assert_eq!(load(&["--config", &path]).expect("valid").settings.drives, loaded.settings.drives);
}

#[test]
fn another_form_of_the_same_value_requires_no_restart() {
    let (_dir, path) = file(r#"tier-flush = "120s""#);
    let before = load(&["--config", &path]).expect("valid").file.expect("there is one");
    std::fs::write(&path, r#"tier-flush = "2m""#).expect("written");
    assert_eq!(before.reload().expect("valid").changed, [""; 0]);
}

#[test]
fn no_name_has_a_unit() {
    let has_unit = |flag: &&str| flag.split('-').any(|word| ["us", "ms", "secs", "days"].contains(&word));
    assert_eq!(SETTINGS.iter().map(|info| info.flag).find(has_unit), None);
}
