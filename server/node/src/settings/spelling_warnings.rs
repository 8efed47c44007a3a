//! The warnings about the spelling of settings.
//!
//! Version 0.7.0 stops at an unknown key or value, and ignores an unknown variable. A node that may still roll back
//! must therefore keep the old spellings, and gets a warning for a new one. Only after the finalization of the upgrade
//! does it get a warning for an old one.

use commands::redact::redact_urls;
use model::FeatureLevel;

use super::print::{ResolvedSetting, Source};
use super::spelling::ADDED_SETTINGS;

/// Returns a warning for each setting whose spelling does not suit a node that requires the feature level `level`.
pub(super) fn warnings(settings: &[ResolvedSetting], level: FeatureLevel) -> Vec<String> {
    let warning = if level < LEVEL_WITHOUT_ROLLBACK { new_spelling_warning } else { old_spelling_warning };
    settings.iter().filter_map(warning).collect()
}

fn new_spelling_warning(setting: &ResolvedSetting) -> Option<String> {
    // Version 0.7.0 rejects a line of the file even if a flag or a variable overrides it.
    let source = match (setting.spelling.is_new, setting.spelling_in_file.is_new) {
        (true, _) => setting.source,
        (false, true) => Source::File,
        (false, false) => return None,
    };
    let remedy = match setting.name {
        "allowed-hosts" => "list the hosts as origins in cors-origin instead",
        name if ADDED_SETTINGS.contains(&name) => "remove it",
        _ => "return to its old spelling (docs/reference/settings.md#old-spellings)",
    };
    let name = setting.written_name();
    Some(format!("version 0.7.0 does not understand {name} ({source}) in this form. Before a rollback, {remedy}"))
}

fn old_spelling_warning(setting: &ResolvedSetting) -> Option<String> {
    let current = setting.spelling.is_old.then(|| setting.current_spelling())?;
    // Only lists can have URLs, which may contain credentials.
    let remedy = if redact_urls(&current) == current { format!("`{current}`") } else { "an array".to_owned() };
    let name = setting.written_name();
    Some(format!("{name} ({}) has an old spelling, which still works. Write {remedy} instead", setting.source))
}

/// The first feature level that version 0.7.0 refuses.
const LEVEL_WITHOUT_ROLLBACK: FeatureLevel = FeatureLevel(4);
