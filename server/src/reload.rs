//! Reload on SIGHUP: the certificates, and the log filter unless a flag or an environment variable sets it.

use crate::certificates::Watched;
use crate::log;
use crate::settings::SettingsFile;

/// The files that SIGHUP reloads.
pub(crate) struct Reload {
    /// The TLS certificates for clients and peers.
    pub(crate) certificates: Watched,
    /// The settings file, if there is one.
    pub(crate) file: Option<SettingsFile>,
}

impl Reload {
    /// Reloads the files, and logs the result. If a file is invalid, its previous contents stay active.
    pub(crate) fn run(&self) {
        if self.certificates.is_empty() && self.file.is_none() {
            tracing::info!("SIGHUP: no certificates or settings file to reload");
        }
        if !self.certificates.is_empty() {
            tracing::info!("SIGHUP: reloading certificates");
            self.certificates.reload();
        }
        if let Some(file) = &self.file {
            match reload_settings(file) {
                Ok(done) => tracing::info!(file = %file.path().display(), result = %done, "SIGHUP: settings reloaded"),
                Err(why) => tracing::error!(error = %why, "SIGHUP: settings reload failed; keeping the previous settings"),
            }
        }
    }
}

fn reload_settings(file: &SettingsFile) -> Result<String, String> {
    let again = file.read_again()?;
    let mut done = match again.log {
        Some(text) => {
            log::refilter(log::filter(&text)?)?;
            format!("the log filter is `{text}`")
        }
        None => "the log filter is unchanged, because a flag or an environment variable sets it".to_owned(),
    };
    if !again.changed.is_empty() {
        done += &format!("; these changed settings require a restart: {}", again.changed.join(", "));
    }
    Ok(done)
}
