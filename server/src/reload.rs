//! What SIGHUP puts in force without a restart: new certificates, and the log's filter when it is not a flag or a variable.

use crate::certificates::Watched;
use crate::log;
use crate::settings::SettingsFile;

/// What can be read again.
pub(crate) struct Reload {
    /// The certificates.
    pub(crate) certificates: Watched,
    /// The settings.
    pub(crate) file: Option<SettingsFile>,
}

impl Reload {
    /// Reads it, and says in the log what came of it. Where something is wrong, what was in force stays.
    pub(crate) fn run(&self) {
        if self.certificates.is_empty() && self.file.is_none() {
            tracing::info!("SIGHUP: there are no certificates and no settings file to read again, so nothing changes");
        }
        if !self.certificates.is_empty() {
            tracing::info!("SIGHUP: reading the certificates again");
            self.certificates.reload();
        }
        if let Some(file) = &self.file {
            match reload_settings(file) {
                Ok(done) => tracing::info!("SIGHUP: {}: {done}", file.path().display()),
                Err(why) => tracing::error!("SIGHUP: the settings before stay in force: {why}"),
            }
        }
    }
}

fn reload_settings(file: &SettingsFile) -> Result<String, String> {
    let again = file.read_again()?;
    let mut done = match again.log {
        Some(text) => {
            log::refilter(log::filter(&text)?)?;
            format!("the log's filter is `{text}`")
        }
        None => "the log's filter stays: it comes from a flag or a variable".to_owned(),
    };
    if !again.changed.is_empty() {
        done += &format!("; only a restart puts in force what else has changed: {}", again.changed.join(", "));
    }
    Ok(done)
}
