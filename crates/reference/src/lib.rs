//! Helpers for the tests that keep the generated pages in `docs/reference/` in sync with the code.
//!
//! With `UPDATE_DOCS=1`, the tests rewrite the pages instead of comparing them.

pub mod markdown;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Checks that the page `name` consists of `body`.
pub fn check_page(name: &str, body: &str) {
    let page =
        format!("<!-- Generated from the code. To update it, run: {UPDATE_COMMAND} -->\n\n{}\n", body.trim_end());
    check_file(name, &page);
}

/// Checks the part of a handwritten page that lies between two markers.
pub fn check_section(name: &str, body: &str) {
    let start = format!("<!-- Start of the generated section. To update it, run: {UPDATE_COMMAND} -->");
    let end = "<!-- End of the generated section. -->";
    let stored = std::fs::read_to_string(page_path(name)).expect("the page exists");
    let (before, rest) = stored.split_once(&start).expect("the page has the start marker");
    let (_, after) = rest.split_once(end).expect("the page has the end marker");
    check_file(name, &format!("{before}{start}\n\n{}\n\n{end}{after}", body.trim_end()));
}

/// Checks that nothing in the list of stable items at `path` has been removed, and that the list has all of `current`.
///
/// The list has one item on each line, after a header of comments. An update only adds items, so it cannot hide a
/// breaking change. `check` returns the reason if an item no longer works.
pub fn check_stable_list(
    path: &Path,
    current: impl IntoIterator<Item = String>,
    check: impl Fn(&str) -> Result<(), String>,
) {
    let stored = std::fs::read_to_string(path).expect("the list exists");
    let (header, items): (Vec<&str>, Vec<&str>) = stored.lines().partition(|line| line.starts_with('#'));
    let broken: Vec<_> = items.iter().filter_map(|item| Some(format!("{item}: {}", check(item).err()?))).collect();
    assert!(broken.is_empty(), "this is a breaking change of:\n{}", broken.join("\n"));
    let all: BTreeSet<String> = items.into_iter().map(str::to_owned).chain(current).collect();
    let lines: Vec<&str> = header.into_iter().chain(all.iter().map(String::as_str)).collect();
    check_contents(path, &(lines.join("\n") + "\n"));
}

fn page_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name)
}

fn check_file(name: &str, page: &str) {
    check_contents(&page_path(name), page);
}

fn check_contents(path: &Path, text: &str) {
    if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(path, text).expect("the page is writable");
    }
    let is_current = std::fs::read_to_string(path).is_ok_and(|stored| stored == text);
    assert!(is_current, "{} is out of date. Run: {UPDATE_COMMAND}", path.display());
}

const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test reference::";
