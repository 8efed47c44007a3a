//! Generator of `docs/reference/settings.md`.

use clap::{Arg, Args as _, Command};
use reference::markdown::{code_list, help_text, table};

use super::{Flags, SettingInfo, setting_infos};

#[test]
fn settings_page_is_current() {
    reference::check_page("settings.md", &render());
}

/// Returns the page.
fn render() -> String {
    let command = Flags::augment_args(Command::new("serve"));
    let settings: Vec<_> = command.get_arguments().zip(setting_infos()).collect();
    let mut page = include_str!("reference_introduction.md").to_owned() + "\n";
    for section in settings.chunk_by(|(one, _), (next, _)| one.get_help_heading() == next.get_help_heading()) {
        page += &format!("## {}\n\n", section[0].0.get_help_heading().expect("every setting has a heading"));
        let rows = section.iter().map(|(arg, info)| setting_row(arg, info));
        page += &table(["Flag", "Variable", "File key", "Default", "Description"], rows);
    }
    page
}

fn setting_row(arg: &Arg, info: &SettingInfo) -> [String; 5] {
    assert_eq!(arg.get_id(), info.id);
    let key = arg.get_long().expect("every setting has a flag");
    let mut description = help_text(&arg.get_help().expect("every setting has a help text").to_string());
    if !info.choices.is_empty() {
        description += &format!(" Values: {}.", code_list(&info.choices));
    }
    let default = info.default_text().map_or_else(|| "none".to_owned(), |default| format!("`{default}`"));
    [format!("`--{key}`"), format!("`{}`", info.variable), format!("`{key}`"), default, description]
}
