//! Tests that each planted bug is one expression in its declared file, and that only one is enabled at a time.

use std::path::{Path, PathBuf};

use model::planted;
use model::planted_bugs::{Mutation, choose};

#[test]
fn each_bug_is_planted_in_its_declared_file() {
    for mutation in Mutation::ALL {
        let file = mutation.file();
        let source = std::fs::read_to_string(root().join(file)).expect("the declared file exists");
        let forms = [format!("{mutation:?} =>"), format!("{mutation:?} |"), format!("Mutation::{mutation:?}")];
        assert!(forms.iter().any(|form| source.contains(form)), "{mutation:?} is not in {file}");
    }
}

#[test]
fn product_code_plants_bugs_only_as_single_expressions() {
    let mut sites_count = 0;
    for path in product_sources(&root()) {
        let source = std::fs::read_to_string(&path).expect("a source file is readable");
        for (at, name) in source.match_indices("planted_bugs::") {
            assert!(source[at + name.len()..].starts_with("planted;"), "{path:?} may import only `planted!`");
        }
        for (at, name) in source.match_indices("planted!(") {
            let site = arguments(&source[at + name.len()..]);
            assert!(!site.contains(';'), "{path:?} has a planted bug with a statement: {site}");
            sites_count += 1;
        }
    }
    assert!(sites_count > Mutation::ALL.len() / 2, "the scan has missed product code");
}

#[test]
fn only_one_bug_is_enabled_at_a_time() {
    let enabled = || (planted!(false, AckBeforeDurable => true), planted!(false, ReadUncommitted => true));
    choose(Some(Mutation::AckBeforeDurable));
    assert_eq!(enabled(), (true, false));
    choose(None);
    assert_eq!(enabled(), (false, false));
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the Rust files in a directory tree, except tests, the simulator and the definition of the planted bugs.
fn product_sources(directory: &Path) -> Vec<PathBuf> {
    let mut sources = Vec::new();
    for entry in std::fs::read_dir(directory).expect("the repository is readable") {
        let entry = entry.expect("the repository is readable");
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_test = name == "tests" || name.ends_with("tests.rs");
        if is_test || name.starts_with('.') || ["target", "sim", "planted_bugs.rs"].contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            sources.extend(product_sources(&entry.path()));
        } else if name.ends_with(".rs") {
            sources.push(entry.path());
        }
    }
    sources
}

/// Returns the text before the first unmatched closing parenthesis.
fn arguments(text: &str) -> &str {
    let mut depth = 1;
    let end = text.find(|character| {
        depth += i32::from(character == '(') - i32::from(character == ')');
        depth == 0
    });
    &text[..end.expect("parentheses are balanced")]
}
