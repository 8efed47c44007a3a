//! Generator of `docs/reference/settings.md`.

use reference::markdown::{code_list, help_text, table};

use super::{SETTINGS, SettingInfo};

#[test]
fn settings_page_is_current() {
    reference::check_page("settings.md", &render());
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
