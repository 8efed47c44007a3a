//! The output of `--print-config`: every setting with its source, in a form that is itself a valid settings file.

use std::fmt;
use std::path::PathBuf;

use api::admin::Setting;
use commands::duration::Period;
use commands::redact::redact_urls;
use commands::retention::Retention;
use commands::size::ByteSize;
use peers::compression::PeerCompression;
use telemetry::log::LogFormat;

use super::syntax::Syntax;
use super::{AuthChoice, DriverChoice, StorageClass, TierCompression};
use crate::auth::certificate::CertificateName;
use crate::auth::network::ProxyRanges;
use crate::auth::root_setting::{RootToken, RootTokenFile};
use crate::origin::{AllowedHosts, AllowedOrigins};
use crate::rate_limit::setting::ScopeLimits;
use crate::settings::advertise::Advertise;
use crate::settings::drives::DrivePaths;
use crate::settings::kafka::{KafkaAdvertise, KafkaBasin};
use crate::settings::kafka_listeners::KafkaListeners;
use crate::settings::listen_address::{ListenAddress, OptionalListen};

/// A setting with its value and source. Displays as one line of `--print-config`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedSetting {
    pub(super) name: &'static str,
    /// The value in TOML syntax, with the items of a list in one string.
    pub(super) value: String,
    pub(super) syntax: Syntax,
    pub(super) source: Source,
    /// The effective value, for a setting that the server may choose itself.
    pub(super) effective: Option<String>,
}

impl ResolvedSetting {
    /// Returns the setting without secrets, for the admin API and for bug reports.
    pub fn redacted(&self) -> Setting {
        // The root token was redacted when its value was formatted.
        Setting {
            name: self.name.to_owned(),
            value: (self.value != UNSET).then(|| redact_urls(&self.flag_value())),
            effective: self.effective.clone(),
            source: self.source.to_string(),
        }
    }

    /// Returns the value as a flag has it.
    fn flag_value(&self) -> String {
        serde_json::from_str(&self.value).unwrap_or_else(|_| self.value.clone())
    }

    /// Returns the value as the settings file has it.
    pub(super) fn file_value(&self) -> String {
        let Syntax::List(separator) = self.syntax else { return self.value.clone() };
        let text = self.flag_value();
        let items: Vec<_> = text.split(separator).map(str::trim).filter(|item| !item.is_empty()).map(quote).collect();
        format!("[{}]", items.join(", "))
    }
}

/// The source of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// The flag's name, without its dashes.
    Flag(&'static str),
    Environment(&'static str),
    File,
    Default,
}

impl Source {
    /// Returns true unless the value comes from a flag or an environment variable.
    pub(super) const fn is_file_or_default(self) -> bool {
        match self {
            Self::File | Self::Default => true,
            Self::Flag(_) | Self::Environment(_) => false,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(flag) => write!(f, "flag --{flag}"),
            Self::Environment(variable) => write!(f, "environment {variable}"),
            Self::File => f.write_str("file"),
            Self::Default => f.write_str("default"),
        }
    }
}

impl fmt::Display for ResolvedSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, source, effective, .. } = self;
        let value = self.file_value();
        let comment = if value == UNSET { "# " } else { "" };
        write!(f, "{comment}{name} = {value:<24} # {source}")?;
        match effective {
            Some(value) => write!(f, "; effective: {value}"),
            None => Ok(()),
        }
    }
}

/// Formats a value in TOML syntax, so that the output of `--print-config` is a valid settings file.
pub(super) trait ToToml {
    fn to_toml(&self) -> String;
}

/// Returns a TOML string. Its escapes are those of JSON, so that `serde_json` can undo them.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

macro_rules! to_toml_bare {
    ($($type:ty)+) => { $(impl ToToml for $type { fn to_toml(&self) -> String { self.to_string() } })+ };
}
macro_rules! to_toml_quoted {
    ($($type:ty => $text:expr;)+) => { $(impl ToToml for $type { fn to_toml(&self) -> String { let text: fn(&$type) -> String = $text; quote(&text(self)) } })+ };
}

to_toml_bare!(u8 u16 u32 u64 usize bool);
to_toml_quoted! {
    String => |s| s.clone();
    ListenAddress => |a| a.to_string();
    KafkaBasin => |b| b.0.to_string();
    KafkaListeners => |listeners| listeners.to_string();
    ByteSize => |b| b.to_string();
    Period => |period| period.to_string();
    PathBuf => |p| p.display().to_string();
    ScopeLimits => |l| l.to_string();
    AllowedHosts => |hosts| hosts.to_string();
    AllowedOrigins => |o| o.to_string();
    DrivePaths => |paths| paths.to_string();
    ProxyRanges => |ranges| ranges.to_string();
    DriverChoice => |d| format!("{d:?}").to_lowercase();
    StorageClass => |class| format!("{class:?}").to_lowercase();
    TierCompression => |c| format!("{c:?}").to_lowercase();
    LogFormat => |f| format!("{f:?}").to_lowercase();
    AuthChoice => |a| format!("{a:?}").to_lowercase();
    CertificateName => |name| format!("{name:?}").to_lowercase().replace("commonname", "common-name");
    PeerCompression => |c| format!("{c:?}").to_lowercase();
}

/// Redacts the token, because the output may end up anywhere. This line therefore cannot be read back.
impl ToToml for RootToken {
    fn to_toml(&self) -> String {
        if self.is_some() { "\"***\"".to_owned() } else { UNSET.to_owned() }
    }
}

impl ToToml for Option<Retention> {
    fn to_toml(&self) -> String {
        self.map_or_else(|| UNSET.to_owned(), |retention| quote(&retention.to_string()))
    }
}

impl ToToml for OptionalListen {
    fn to_toml(&self) -> String {
        self.0.as_ref().map_or_else(|| UNSET.to_owned(), |address| format!("{:?}", address.to_string()))
    }
}

impl ToToml for Advertise {
    fn to_toml(&self) -> String {
        match self {
            Self::Derived => UNSET.to_owned(),
            Self::Off => "\"off\"".to_owned(),
            Self::Address(address) => format!("{:?}", address.to_string()),
        }
    }
}

impl ToToml for KafkaAdvertise {
    fn to_toml(&self) -> String {
        self.0.as_ref().map_or_else(|| UNSET.to_owned(), |address| format!("{:?}", address.to_string()))
    }
}

impl ToToml for RootTokenFile {
    fn to_toml(&self) -> String {
        self.get().map_or_else(|| UNSET.to_owned(), |file| quote(&file.to_string_lossy()))
    }
}

/// Displayed for an unset value, which differs from an empty one. Its line is commented out.
pub(super) const UNSET: &str = "(none)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_their_passwords_and_queries() {
        let value = "s3://key:secret@bucket/a?sig=secret".to_owned().to_toml();
        let setting =
            ResolvedSetting { name: "tier", value, syntax: Syntax::Plain, source: Source::File, effective: None };
        assert_eq!(setting.redacted().value.as_deref(), Some("s3://***@bucket/a?***"));
    }
}
