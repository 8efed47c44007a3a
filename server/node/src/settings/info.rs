//! One row of the table of settings: its flag, its help text, and access to its value.
//!
//! The table replaces the derive macros of clap and serde, whose code for this many fields is slow to compile.

use std::ffi::{OsStr, OsString};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, value_parser};
use serde::de::DeserializeOwned;
use toml::de::ValueDeserializer;

use super::Settings;
use super::environment::Environment;
use super::parse::{ParseSetting, parse_setting};
use super::print::{ResolvedSetting, Source, ToToml, UNSET};

/// The declaration of a setting.
pub(super) struct SettingInfo {
    /// The name of the field in [`Settings`].
    pub(super) id: &'static str,
    /// The flag without its dashes, which is also the key in the settings file.
    pub(super) flag: &'static str,
    pub(super) variable: &'static str,
    pub(super) heading: &'static str,
    /// The lines of the doc comment, each with its leading space.
    pub(super) doc: &'static str,
    /// Applies the `#[arg]` attribute.
    pub(super) customize: fn(Arg) -> Arg,
    pub(super) field: fn(&mut Settings) -> &mut dyn SettingValue,
}

impl SettingInfo {
    /// Returns the flag. Its value is parsed later, so that an error can name the value's source.
    pub(super) fn arg(&self) -> Arg {
        let mut help = self.description().to_owned();
        let choices = self.choices();
        if !choices.is_empty() {
            help += &format!(" [possible values: {}]", choices.join(", "));
        }
        if let Some(default) = self.default_text() {
            help += &format!(" [default: {default}]");
        }
        let arg = Arg::new(self.id).long(self.flag).env(self.variable).value_parser(value_parser!(OsString));
        let arg = arg.aliases(self.alias().map(|alias| alias.flag));
        let arg = arg.hide_short_help(!COMMON_SETTINGS.contains(&self.flag));
        let value_name = self.variable.trim_start_matches("MILLRACE_");
        (self.customize)(arg.value_name(value_name).help(help).help_heading(self.heading))
    }

    /// Returns whether `key` names this setting in the settings file.
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.flag == key || self.alias().is_some_and(|alias| alias.flag == key)
    }

    /// Returns the environment variables, in order of precedence.
    pub(super) fn variables(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.variable).chain(self.alias().map(|alias| alias.variable))
    }

    fn alias(&self) -> Option<&'static Alias> {
        ALIASES.iter().find(|alias| alias.setting == self.flag)
    }

    /// Returns the help text, without the default and the possible values.
    pub(super) fn description(&self) -> &'static str {
        self.doc.trim_start()
    }

    /// Returns the possible values of an enumeration.
    pub(super) fn choices(&self) -> Vec<String> {
        (self.field)(&mut Settings::default()).choices()
    }

    /// Returns the default as it is written in a flag, or `None` if it is empty or unset.
    pub(super) fn default_text(&self) -> Option<String> {
        let default = (self.field)(&mut Settings::default()).to_toml().trim_matches('"').to_owned();
        Some(default).filter(|default| !default.is_empty() && default != UNSET)
    }

    /// Replaces the value in `settings`, which comes from `fallback`, if a flag or an environment variable is set.
    ///
    /// # Errors
    ///
    /// See [`parse_setting`].
    pub(super) fn resolve(
        &self,
        settings: &mut Settings,
        matches: &ArgMatches,
        environment: &Environment,
        fallback: Source,
    ) -> anyhow::Result<ResolvedSetting> {
        // clap also reads the variable, but it does not treat an empty one as unset.
        let is_flag = matches.value_source(self.id) == Some(ValueSource::CommandLine);
        let flag = matches.get_one::<OsString>(self.id).filter(|_| is_flag);
        let given = flag.map(|raw| (raw.clone(), Source::Flag(self.flag)));
        let given = given.or_else(|| self.variables().find_map(|variable| environment.find(variable)));
        let value = (self.field)(settings);
        let source = match given {
            Some((raw, source)) => {
                value.set_from_text(self.flag, &raw, source)?;
                source
            }
            None => fallback,
        };
        Ok(ResolvedSetting { name: self.flag, value: value.to_toml(), source, effective: None })
    }
}

/// The settings that `millrace serve -h` lists. `--help` lists all.
pub(super) const COMMON_SETTINGS: &[&str] = &[
    "listen",
    "peer-listen",
    "join",
    "join-secret-file",
    "zone",
    "insecure",
    "kafka-listen",
    "kafka-advertise",
    "data",
    "drives",
    "log-bytes-max",
    "tier",
    "default-retention",
    "memory-bytes-max",
    "tls-cert",
    "tls-key",
    "root-token-file",
    "log-filter",
];

/// The former names of a renamed setting. They still work, but the help omits them.
struct Alias {
    /// The current flag.
    setting: &'static str,
    flag: &'static str,
    variable: &'static str,
}

const ALIASES: &[Alias] = &[Alias { setting: "raft-groups", flag: "groups", variable: "MILLRACE_GROUPS" }];

/// A field of [`Settings`], of any type.
pub(super) trait SettingValue: ToToml {
    /// Replaces the value with that of a flag or an environment variable.
    fn set_from_text(&mut self, name: &str, raw: &OsStr, source: Source) -> anyhow::Result<()>;

    /// Replaces the value with one from the settings file.
    fn set_from_toml(&mut self, value: ValueDeserializer<'_>) -> Result<(), toml::de::Error>;

    /// Returns the possible values of an enumeration.
    fn choices(&self) -> Vec<String>;
}

impl<T: ParseSetting + DeserializeOwned + ToToml> SettingValue for T {
    fn set_from_text(&mut self, name: &str, raw: &OsStr, source: Source) -> anyhow::Result<()> {
        *self = parse_setting(name, raw, source)?;
        Ok(())
    }

    fn set_from_toml(&mut self, value: ValueDeserializer<'_>) -> Result<(), toml::de::Error> {
        *self = T::deserialize(value)?;
        Ok(())
    }

    fn choices(&self) -> Vec<String> {
        <T as ParseSetting>::choices()
    }
}
