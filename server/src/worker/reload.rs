//! Reload on SIGHUP: the certificates, `audit-trim-before`, and the log filter unless a flag or a variable sets it.

use node::settings::SettingsFile;
use telemetry::certificates::CertificateWatcher;
use telemetry::log;

/// The files that SIGHUP reloads.
pub(crate) struct Reloader {
    /// The TLS certificates for clients and peers.
    pub(crate) certificates: CertificateWatcher,
    /// The settings file, if there is one.
    pub(crate) file: Option<SettingsFile>,
}

impl Reloader {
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
                Ok(summary) => {
                    tracing::info!(file = %file.path().display(), result = %summary, "SIGHUP: settings reloaded")
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::error!(%error, "SIGHUP: settings reload failed; keeping the previous settings")
                }
            }
        }
    }
}

fn reload_settings(file: &SettingsFile) -> anyhow::Result<String> {
    let reloaded = file.reload()?;
    let mut summary = match reloaded.log_filter {
        Some(text) => {
            log::set_filter(log::parse_filter(&text)?)?;
            format!("the log filter is `{text}`")
        }
        None => "the log filter is unchanged, because a flag or an environment variable sets it".to_owned(),
    };
    if let Some(time_ms) = reloaded.audit_trim_before_ms {
        node::audit::request_trim(time_ms);
    }
    if !reloaded.changed.is_empty() {
        summary += &format!("; these changed settings require a restart: {}", reloaded.changed.join(", "));
    }
    Ok(summary)
}
