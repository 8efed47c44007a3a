//! Embeds the optimisation level and the commit hash in the binary. The hash is `MILLRACE_COMMIT` if set, otherwise the
//! output of git, otherwise `unknown`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rustc-env=OPT_LEVEL={}", std::env::var("OPT_LEVEL").expect("Cargo sets OPT_LEVEL"));
    println!("cargo:rerun-if-env-changed=MILLRACE_COMMIT");
    let from_env = std::env::var("MILLRACE_COMMIT").ok().filter(|commit| !commit.is_empty());
    let is_from_git = from_env.is_none();
    let commit = from_env.or_else(|| git(&["rev-parse", "--short=12", "HEAD"])).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo:rustc-env=MILLRACE_COMMIT={commit}");
    // The reflog of HEAD changes on every commit and checkout. Otherwise only this script is watched.
    if is_from_git
        && let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"])
        && Path::new(&log).exists()
    {
        println!("cargo:rerun-if-changed={log}");
    } else {
        println!("cargo:rerun-if-changed=build.rs");
    }
}

/// Runs git and returns its output, or `None` if git is not installed or this is not a checkout.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (!text.is_empty()).then_some(text)
}
