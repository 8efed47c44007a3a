//! The settings file, which is read at start-up and again on SIGHUP.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};

use super::{File, LOG_FILTER_DEFAULT};

/// Reads and parses a settings file.
///
/// # Errors
///
/// A message for the operator, if the file cannot be read or has an invalid key or value. It includes the line number.
pub(super) fn read_file(path: &Path) -> anyhow::Result<File> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read the settings file {}", path.display()))?;
    toml::from_str(&text)
        .map_err(|e| anyhow!("invalid settings file {}: {}", path.display(), describe_parse_error(&e, &text)))
}

/// Describes a parse error with its line number. The message of `toml` itself quotes the line, which may hold a secret.
fn describe_parse_error(error: &toml::de::Error, text: &str) -> String {
    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return error.message().to_owned() };
    let index = before.matches('\n').count();
    let key = text.lines().nth(index).and_then(|line| line.split('=').next()).unwrap_or_default();
    let is_secret = key.trim().trim_matches(['"', '\'']) == "root-token";
    let reason = if is_secret { "`root-token` must appear only once, as a string in quotes" } else { error.message() };
    format!("line {}: {reason}", index + 1)
}

/// The settings file as it was read at start-up.
#[derive(Debug, Clone)]
pub struct SettingsFile {
    pub(super) path: PathBuf,
    /// Every key, with its value in TOML syntax if the file sets it.
    pub(super) texts: Vec<(&'static str, Option<String>)>,
    /// True if neither a flag nor an environment variable overrides the file's log filter.
    pub(super) controls_log_filter: bool,
}

/// The result of reloading the settings file.
pub struct ReloadedSettings {
    /// The new log filter, unless a flag or an environment variable overrides it.
    pub log_filter: Option<String>,
    /// The other keys whose values have changed since start-up.
    pub changed: Vec<&'static str>,
}

impl SettingsFile {
    /// Returns whether the file sets this key.
    pub(super) fn has_key(&self, name: &str) -> bool {
        self.texts.iter().any(|(key, value)| *key == name && value.is_some())
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the file again, and compares it with its contents at start-up.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the file cannot be read or is invalid.
    pub fn reload(&self) -> anyhow::Result<ReloadedSettings> {
        let file = read_file(&self.path)?;
        let pairs = self.texts.iter().zip(file.texts());
        let changed =
            pairs.filter(|(before, now)| before.0 != "log-filter" && **before != *now).map(|(_, now)| now.0).collect();
        let log_filter =
            self.controls_log_filter.then(|| file.log_filter.unwrap_or_else(|| LOG_FILTER_DEFAULT.to_owned()));
        Ok(ReloadedSettings { log_filter, changed })
    }
}
