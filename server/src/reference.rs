//! Generator of `docs/reference/cli.md`, from the clap definitions of all commands, and the check that they stay
//! compatible.

use std::path::Path;

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, ArgAction, Command, CommandFactory as _};
use reference::markdown::{code_list, help_text, paragraph, table};

#[test]
fn cli_page_is_current() {
    reference::check_page("cli.md", &render());
}

#[test]
fn no_command_or_flag_is_removed() {
    let mut root = crate::Cli::command().disable_help_subcommand(true);
    root.build();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/stable_commands.txt");
    reference::check_stable_list(&path, visible_items(&root, "millrace"), |item| check_item(&root, item));
}

/// Returns a line for each visible subcommand of `parent`, and for each of the [`spellings`] of their own flags.
fn visible_items(parent: &Command, parent_path: &str) -> Vec<String> {
    let mut items = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("{parent_path} {}", command.get_name());
        let flags = own_arguments(parent, command).flat_map(spellings);
        items.extend(flags.map(|flag| format!("{path} --{flag}")));
        items.extend(visible_items(command, &path));
        items.push(path);
    }
    items
}

/// Checks that the command and the flag in a line of [`visible_items`] exist.
fn check_item(root: &Command, item: &str) -> Result<(), String> {
    let (path, flag) = item.split_once(" --").map_or((item, None), |(path, flag)| (path, Some(flag)));
    let command = path.split(' ').skip(1).try_fold(root, Command::find_subcommand).ok_or("no such command")?;
    let Some(flag) = flag else { return Ok(()) };
    let mut known = command.get_arguments().flat_map(spellings);
    known.any(|known| known == flag).then_some(()).ok_or_else(|| "no such flag, value or variable".to_owned())
}

/// Returns the ways to set a flag, without its dashes: the long name alone, with each of its choices, with its short
/// name, and with its environment variable.
fn spellings(arg: &Arg) -> Vec<String> {
    let Some(long) = arg.get_long() else { return Vec::new() };
    let mut spellings = vec![long.to_owned()];
    if arg.get_action().takes_values() {
        let choices = arg.get_possible_values();
        spellings.extend(choices.iter().flat_map(PossibleValue::get_name_and_aliases).map(|it| format!("{long}={it}")));
    }
    spellings.extend(arg.get_short().map(|short| format!("{long} or -{short}")));
    spellings.extend(arg.get_env().map(|variable| format!("{long} or ${}", variable.display())));
    spellings
}

/// Returns the visible arguments that `command` does not inherit, without `--help` and the settings of `serve`.
fn own_arguments<'a>(parent: &'a Command, command: &'a Command) -> impl Iterator<Item = &'a Arg> {
    command.get_arguments().filter(|arg| {
        let is_inherited = parent.get_arguments().any(|own| own.is_global_set() && own == *arg);
        // The flags of `serve` that have a heading are its settings.
        let is_setting = command.get_name() == "serve" && arg.get_help_heading().is_some();
        !(matches!(arg.get_action(), ArgAction::Help) || arg.is_hide_set() || is_inherited || is_setting)
    })
}

/// Returns the page.
fn render() -> String {
    let mut root = crate::Cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = "# Command line\n\n".to_owned();
    page += &paragraph(
        "The `millrace` binary contains the server and all tools. Every command accepts `--help`, and \
         `millrace --version` prints the version.",
    );
    describe_subcommands(&mut page, &root, "millrace", "##");
    page
}

/// Appends a table of the subcommands of `parent`, followed by a section for each of them.
fn describe_subcommands(page: &mut String, parent: &Command, parent_path: &str, level: &str) {
    let commands = parent.get_subcommands().filter(|command| !command.is_hide_set());
    let commands: Vec<_> = commands.map(|command| (format!("{parent_path} {}", command.get_name()), command)).collect();
    let link = |path: &str| format!("[`{path}`](#{})", path.replace(' ', "-"));
    let summaries = commands.iter().map(|(path, command)| [link(path), help_text(&plain(command.get_about()))]);
    *page += &table(["Command", "Purpose"], summaries);
    for (path, command) in commands {
        *page += &format!("{level} {path}\n\n");
        *page += &prose(&plain(command.get_long_about().or(command.get_about())));
        let usage = command.clone().render_usage().to_string();
        let usage: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
        *page += &format!("```text\n{}\n```\n\n", usage.join("\n"));
        if path == "millrace serve" {
            *page += "Every [setting](settings.md) is also an option of this command.\n\n";
        }
        let arguments = own_arguments(parent, command).map(argument_row);
        *page += &table(["Argument", "Default", "Description"], arguments);
        *page += &prose(&plain(command.get_after_long_help().or(command.get_after_help())));
        describe_subcommands(page, command, &path, &format!("{level}#"));
    }
}

fn argument_row(arg: &Arg) -> [String; 3] {
    let takes_value = arg.get_action().takes_values();
    let mut description = help_text(&plain(arg.get_long_help().or(arg.get_help())));
    let choices = arg.get_possible_values();
    if takes_value && !choices.is_empty() {
        let choices = choices.iter().filter(|choice| !choice.is_hide_set());
        description += &format!(" Values: {}.", choices.map(describe_choice).collect::<Vec<_>>().join(", "));
    }
    if let Some(variable) = arg.get_env() {
        description += &format!(" Environment variable: `{}`.", variable.display());
    }
    if arg.is_global_set() {
        description += " Applies to all subcommands.";
    }
    let defaults = arg.get_default_values().iter().filter(|value| takes_value && !value.is_empty());
    [format!("`{arg}`"), code_list(defaults.map(|value| value.display())), description]
}

fn describe_choice(choice: &PossibleValue) -> String {
    match help_text(&plain(choice.get_help())).strip_suffix('.') {
        Some(help) => format!("`{}` ({help})", choice.get_name()),
        None => format!("`{}`", choice.get_name()),
    }
}

/// Converts a long help text to paragraphs. A paragraph with indented lines becomes a code block.
fn prose(text: &str) -> String {
    let block = |text: &str| {
        let is_preformatted = text.lines().any(|line| line.starts_with("  "));
        if is_preformatted { format!("```text\n{}\n```\n\n", text.trim_end()) } else { paragraph(&help_text(text)) }
    };
    text.split("\n\n").filter(|text| !text.trim().is_empty()).map(block).collect()
}

fn plain(text: Option<&StyledStr>) -> String {
    text.map(ToString::to_string).unwrap_or_default()
}
