//! The warnings about the spelling of settings.
//!
//! Version 0.7.0 stops at an unknown key or value, and ignores an unknown variable. A node that may still roll back
//! must therefore keep the old spellings, and gets a warning for a new one. Only after the finalization of the upgrade
//! does it get a warning for an old one.

use std::path::Path;

use commands::redact::redact_urls;
use model::FeatureLevel;

use super::print::{ResolvedSetting, Source};
use super::spelling::ADDED_SETTINGS;
use crate::auth::jwt::applications::{LifetimeSpelling, lifetime_spellings};

/// Returns a warning for each setting whose spelling does not suit a node that requires the feature level `level`.
/// The lifetime of each application in the file `application_keys` counts as a setting.
pub(super) fn warnings(
    settings: &[ResolvedSetting],
    application_keys: Option<&Path>,
    level: FeatureLevel,
) -> Vec<String> {
    let can_roll_back = level < LEVEL_WITHOUT_ROLLBACK;
    let warning = if can_roll_back { new_spelling_warning } else { old_spelling_warning };
    let lifetimes = application_keys.map(lifetime_spellings).unwrap_or_default();
    let lifetime_warnings = lifetimes.iter().filter_map(|spelling| lifetime_warning(spelling, can_roll_back));
    settings.iter().filter_map(warning).chain(lifetime_warnings).collect()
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

fn lifetime_warning(spelling: &LifetimeSpelling, can_roll_back: bool) -> Option<String> {
    let LifetimeSpelling { application, lifetime_max, is_old } = spelling;
    let source = format!("application `{application}` in application-keys");
    match (is_old, can_roll_back) {
        (false, true) => Some(format!(
            "version 0.7.0 does not understand lifetime-max ({source}). Before a rollback, write \
             `lifetime-secs-max = {}` instead",
            lifetime_max.as_secs_u32()
        )),
        (true, false) => Some(format!(
            "lifetime-secs-max ({source}) has an old spelling, which still works. Write \
             `lifetime-max = \"{lifetime_max}\"` instead"
        )),
        (true, true) | (false, false) => None,
    }
}

/// The first feature level that version 0.7.0 refuses.
const LEVEL_WITHOUT_ROLLBACK: FeatureLevel = FeatureLevel(4);
