//! The top-level `--help`, which groups the commands by task. clap itself can list them only under a single heading.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

/// The headings with their commands, in order. Commands that are not listed follow those of the last heading.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Run a server", &["serve", "stop", "cluster", "drive"]),
    ("Work with records", &["append", "read", "tail", "subscribe", "trim", "fence"]),
    (
        "Manage resources",
        &[
            "basin",
            "stream",
            "consumer",
            "topic",
            "consumer-group",
            "lease",
            "token",
            "grant",
            "whoami",
            "network-policy",
            "limit",
            "audit",
        ],
    ),
    ("Back up and restore", &["backup", "restore", "restore-stream", "restore-topic", "tier"]),
    ("Check and measure", &["doctor", "health", "debug", "inspect", "bench", "verify"]),
    ("Other commands", &["completions", "man"]),
];

const EXAMPLES: &str = "  millrace serve          Start a server on 127.0.0.1:8080
  millrace cluster dev    Start three nodes on this machine

Run `millrace COMMAND --help` for the details of a command.";

/// Returns `root` with the grouped help.
pub fn with_groups(root: Command) -> Command {
    let heading = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let mut commands: Vec<&Command> = root.get_subcommands().filter(|command| !command.is_hide_set()).collect();
    commands.sort_by_key(|command| position(command));
    let width = commands.iter().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for group in commands.chunk_by(|one, other| position(one).0 == position(other).0) {
        let _ = writeln!(template, "\n{heading}{}:{heading:#}", GROUPS[position(group[0]).0].0);
        for command in group {
            let about = command.get_about().map(StyledStr::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{:width$}{literal:#}  {about}", command.get_name());
        }
    }
    let _ =
        write!(template, "\n{heading}Options:{heading:#}\n{{options}}\n\n{heading}Get started:{heading:#}\n{EXAMPLES}");
    root.help_template(template)
}

/// Returns the index of a command's group, and its index in that group.
fn position(command: &Command) -> (usize, usize) {
    let index_in = |names: &[&str]| names.iter().position(|name| *name == command.get_name());
    let listed = GROUPS.iter().enumerate().find_map(|(group, (_, names))| Some((group, index_in(names)?)));
    listed.unwrap_or((GROUPS.len() - 1, usize::MAX))
}
