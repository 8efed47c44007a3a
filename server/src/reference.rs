//! Tests that keep the generated pages in `docs/reference/` in sync with the code.
//!
//! With `UPDATE_DOCS=1`, the tests rewrite the pages instead of comparing them.

mod cli;
pub(crate) mod markdown;

use std::path::Path;

#[test]
fn settings_page_is_current() {
    check_page("settings.md", &crate::settings::reference::render());
}

#[test]
fn cli_page_is_current() {
    check_page("cli.md", &cli::render());
}

#[test]
fn metrics_page_is_current() {
    check_page("metrics.md", &crate::telemetry::metrics::reference::render());
}

fn check_page(name: &str, body: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(name);
    let page =
        format!("<!-- Generated from the code. To update it, run: {UPDATE_COMMAND} -->\n\n{}\n", body.trim_end());
    if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(&path, &page).expect("the page is writable");
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|stored| stored == page);
    assert!(is_current, "docs/reference/{name} is out of date. Run: {UPDATE_COMMAND}");
}

const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test reference::";
