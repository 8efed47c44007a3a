//! `millrace completions` and `millrace man`: shell completions and man pages, generated from the command definitions.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;
use commands::output::print;

/// Arguments of `millrace completions`.
#[derive(Debug, clap::Args)]
pub struct CompletionsArgs {
    /// Shell for which to print the script
    shell: Shell,
}

/// Arguments of `millrace man`.
#[derive(Debug, clap::Args)]
pub struct ManArgs {
    /// Directory for the pages, such as ~/.local/share/man/man1. Created if it does not exist
    #[arg(long, value_name = "DIRECTORY")]
    dir: PathBuf,
}

/// Prints the completion script for `root` and its subcommands.
///
/// # Errors
///
/// If stdout cannot be written.
pub fn completions(args: &CompletionsArgs, mut root: Command) -> anyhow::Result<()> {
    // The generator would panic if it wrote to a closed pipe itself.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root, "millrace", &mut script);
    print(&String::from_utf8_lossy(&script))
}

/// Writes one man page for `root` and for each of its subcommands.
///
/// # Errors
///
/// If a page cannot be written.
pub fn man(args: &ManArgs, root: Command) -> anyhow::Result<()> {
    let mut root = root.disable_help_subcommand(true);
    root.build();
    let written = std::fs::create_dir_all(&args.dir).and_then(|()| write_pages(&root, &args.dir));
    let count = written.with_context(|| format!("cannot write the man pages to {}", args.dir.display()))?;
    print(&format!("wrote {count} man pages to {}", args.dir.display()))
}

/// Returns the number of pages written.
fn write_pages(command: &Command, dir: &Path) -> std::io::Result<usize> {
    let source = format!("millrace {}", telemetry::version::VERSION);
    Man::new(with_long_help_only(command.clone())).source(source).manual("Millrace Manual").generate_to(dir)?;
    let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    Ok(1 + visible.map(|subcommand| write_pages(subcommand, dir)).sum::<std::io::Result<usize>>()?)
}

/// Removes what distinguishes `-h` from `--help`. `clap_mangen` would omit the description of every option that `-h`
/// hides.
fn with_long_help_only(command: Command) -> Command {
    let command = command.mut_args(|arg| arg.hide_short_help(false));
    // An empty text only suppresses the end of `-h`, and would become an empty section.
    if command.get_after_long_help().is_some_and(|text| text.to_string().is_empty()) {
        command.after_help(None::<&str>).after_long_help(None::<&str>)
    } else {
        command
    }
}
