//! Helpers for the tests that keep the generated pages in `docs/reference/` in sync with the code.
//!
//! With `UPDATE_DOCS=1`, the tests rewrite the pages instead of comparing them.

pub mod markdown;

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

fn page_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name)
}

fn check_file(name: &str, page: &str) {
    let path = page_path(name);
    if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(&path, page).expect("the page is writable");
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|stored| stored == page);
    assert!(is_current, "docs/reference/{name} is out of date. Run: {UPDATE_COMMAND}");
}

const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test reference::";
