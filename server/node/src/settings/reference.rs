//! Generator of `docs/reference/settings.md`, and the check that the settings stay compatible.

use std::path::Path;

use anyhow::{Context as _, ensure};
use reference::markdown::{code_list, help_text, table};

use super::print::{ResolvedSetting, UNSET};
use super::tests::{file, load};
use super::{SETTINGS, SettingInfo};

#[test]
fn settings_page_is_current() {
    reference::check_page("settings.md", &render());
}

#[test]
fn no_setting_or_choice_is_removed() {
    let defaults = load(&[]).expect("the defaults are valid").resolved;
    let default_item = |setting: &ResolvedSetting| match setting.value.as_str() {
        UNSET => setting.name.to_owned(),
        _ => format!("{} = {}", setting.name, setting.file_value()),
    };
    let choice_items =
        |info: &'static SettingInfo| info.choices().into_iter().map(|it| format!("{} = {it:?}", info.flag));
    let current = defaults.iter().map(default_item).chain(SETTINGS.iter().flat_map(choice_items));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/settings/stable_settings.txt");
    reference::check_stable_list(&path, current, |item| check_item(item).map_err(|error| format!("{error:#}")));
}

/// Checks that a line of a settings file, or a key without a value, is accepted in all three sources.
fn check_item(item: &str) -> anyhow::Result<()> {
    let (key, value) = item.split_once(" = ").map_or((item, None), |(key, value)| (key, Some(value)));
    let info = SETTINGS.iter().find(|info| info.flag == key).context("no such setting")?;
    let variable = format!("MILLRACE_{}", key.replace('-', "_").to_uppercase());
    ensure!(info.variable == variable, "no variable {variable}");
    if let Some(value) = value {
        let (_dir, path) = file(item);
        load(&["--config", &path])?;
        load(&[&format!("--{key}={}", value.trim_matches(['"', '[', ']']))])?;
    }
    Ok(())
}

/// Returns the page.
fn render() -> String {
    let mut page = include_str!("reference_introduction.md").to_owned() + "\n";
    for section in SETTINGS.chunk_by(|one, next| one.heading == next.heading) {
        page += &format!("## {}\n\n", section[0].heading);
        page += &table(["Flag", "Variable", "File key", "Default", "Description"], section.iter().map(setting_row));
    }
    page
}

fn setting_row(info: &SettingInfo) -> [String; 5] {
    let key = info.flag;
    let mut description = help_text(info.description());
    let choices = info.choices();
    if !choices.is_empty() {
        description += &format!(" Values: {}.", code_list(&choices));
    }
    let default = info.default_text().map_or_else(|| "none".to_owned(), |default| format!("`{default}`"));
    [format!("`--{key}`"), format!("`{}`", info.variable), format!("`{key}`"), default, description]
}
