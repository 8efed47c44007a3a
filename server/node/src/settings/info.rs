//! One row of the table of settings: its flag, its help text, and access to its value.
//!
//! The table replaces the derive macros of clap and serde, whose code for this many fields is slow to compile.

use std::ffi::{OsStr, OsString};

use anyhow::{Context as _, bail, ensure};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, value_parser};
use serde::de::DeserializeOwned;
use toml::de::ValueDeserializer;

use super::Settings;
use super::environment::Environment;
use super::parse::ParseSetting;
use super::print::{ResolvedSetting, Source, ToToml, UNSET};
use super::spelling::{FormerName, RATE_LIMITS, Spelling, Syntax};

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
    pub(super) syntax: Syntax,
    /// Applies the `#[arg]` attribute.
    pub(super) customize: fn(Arg) -> Arg,
    pub(super) field: fn(&mut Settings) -> &mut dyn SettingValue,
}

/// The value of a flag or an environment variable.
struct GivenValue {
    raw: OsString,
    source: Source,
    /// Set if the operator has used the former name.
    former: Option<&'static FormerName>,
}

impl SettingInfo {
    /// Returns the flag, and the hidden flag of a former name. A value is parsed later, so that an error can name its
    /// source.
    pub(super) fn args(&self) -> impl Iterator<Item = Arg> {
        let hidden = |former: &FormerName| {
            let arg = Arg::new(former.variable).long(former.flag).value_parser(value_parser!(OsString));
            arg.value_name("N").help_heading(self.heading).hide(true)
        };
        std::iter::once(self.arg()).chain(self.former_name().map(hidden))
    }

    fn arg(&self) -> Arg {
        let mut help = self.description().to_owned();
        if self.syntax == Syntax::List(',') {
            help += " [comma-separated]";
        }
        let choices = self.choices();
        if !choices.is_empty() {
            help += &format!(" [possible values: {}]", choices.join(", "));
        }
        if let Some(default) = self.default_text() {
            help += &format!(" [default: {default}]");
        }
        let arg = Arg::new(self.id).long(self.flag).env(self.variable).value_parser(value_parser!(OsString));
        let arg = arg.hide_short_help(!COMMON_SETTINGS.contains(&self.flag));
        let value_name = self.variable.trim_start_matches("MILLRACE_");
        (self.customize)(arg.value_name(value_name).help(help).help_heading(self.heading))
    }

    /// Returns whether `key` names this setting in the settings file.
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.flag == key || self.former_name().is_some_and(|former| former.flag == key)
    }

    /// Returns the environment variables.
    pub(super) fn variables(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.variable).chain(self.former_name().map(|former| former.variable))
    }

    pub(super) fn former_name(&self) -> Option<&'static FormerName> {
        FormerName::of(self.flag)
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
        let default = self.to_toml(&mut Settings::default()).trim_matches('"').to_owned();
        Some(default).filter(|default| !default.is_empty() && default != UNSET)
    }

    /// Replaces the value in `settings` if a flag or an environment variable is set. `in_file` is the setting's
    /// spelling in the settings file, if that has it.
    ///
    /// # Errors
    ///
    /// A message with the name, the value unless it is secret, the source and the allowed values.
    pub(super) fn resolve(
        &self,
        settings: &mut Settings,
        matches: &ArgMatches,
        environment: &Environment,
        in_file: Option<Spelling>,
    ) -> anyhow::Result<ResolvedSetting> {
        let (source, spelling) = match (self.find_value(matches, environment)?, in_file) {
            (Some(GivenValue { raw, source, former }), _) => {
                let name = former.map_or(self.flag, |former| former.flag);
                let shown = if (self.field)(settings).is_secret() { "***".into() } else { raw.to_string_lossy() };
                let result = self.set_from_text(settings, &raw, former);
                (source, result.with_context(|| format!("{name} is `{shown}` ({source})"))?)
            }
            (None, Some(spelling)) => (Source::File, spelling),
            (None, None) => (Source::Default, Spelling::default()),
        };
        let value = self.to_toml(settings);
        Ok(ResolvedSetting {
            name: self.flag,
            value,
            syntax: self.syntax,
            source,
            spelling,
            spelling_in_file: in_file.unwrap_or_default(),
            effective: None,
        })
    }

    /// Returns the value of the flag, or else of the variable, or else of the former variable.
    fn find_value(&self, matches: &ArgMatches, environment: &Environment) -> anyhow::Result<Option<GivenValue>> {
        let flag = |id: &str, flag: &'static str, former| {
            // clap also reads the variable, but it does not treat an empty one as unset.
            let is_flag = matches.value_source(id) == Some(ValueSource::CommandLine);
            let raw = matches.get_one::<OsString>(id).filter(|_| is_flag)?.clone();
            Some(GivenValue { raw, source: Source::Flag(flag), former })
        };
        let variable = |name, former| environment.find(name).map(|(raw, source)| GivenValue { raw, source, former });
        let former = self.former_name();
        let current_flag = flag(self.id, self.flag, None);
        let former_flag = former.and_then(|name| flag(name.variable, name.flag, former));
        if let (Some(_), Some(GivenValue { source, .. })) = (&current_flag, &former_flag) {
            bail!("--{} is also set under its former name ({source}). Remove one of the two flags", self.flag);
        }
        let former_variable = || former.and_then(|name| variable(name.variable, former));
        Ok(current_flag.or(former_flag).or_else(|| variable(self.variable, None)).or_else(former_variable))
    }

    /// Replaces the value in `settings` with `raw`, which has the syntax of a flag. `former` is set if the operator has
    /// used the former name.
    ///
    /// # Errors
    ///
    /// A description of the allowed values.
    pub(super) fn set_from_text(
        &self,
        settings: &mut Settings,
        raw: &OsStr,
        former: Option<&'static FormerName>,
    ) -> anyhow::Result<Spelling> {
        let value = (self.field)(settings);
        let mut spelling = Spelling::of_name(self.flag, former);
        let Some(text) = raw.to_str() else { return value.set_from_text(raw).map(|()| spelling) };
        let text = former.map_or_else(|| Ok(text.to_owned()), |former| former.convert(text))?;
        let text = if RATE_LIMITS.contains(&self.flag) { spelling.convert_rate_limit(&text)? } else { text };
        let Syntax::ZeroAs(word) = self.syntax else { return value.set_from_text(text.as_ref()).map(|()| spelling) };
        // YAML reads `off` as a boolean, which then arrives as `false`.
        let given_word = if text.trim() == "false" { "off" } else { text.trim() };
        if given_word.eq_ignore_ascii_case(word) {
            spelling.is_new = true;
            return value.set_from_text("0".as_ref()).map(|()| spelling);
        }
        if let Err(error) = value.set_from_text(text.as_ref()) {
            bail!("{error:#}, or `{word}`");
        }
        if value.is_zero() {
            // `audit-retention = "0s"` reads like the opposite of its meaning, so only old spellings may have a zero.
            ensure!(former.is_some() || !spelling.is_new, "it must not be zero. Use a longer time, or `{word}`");
            spelling.is_old = true;
        }
        Ok(spelling)
    }

    /// Returns the value in TOML syntax, with the items of a list in one string.
    fn to_toml(&self, settings: &mut Settings) -> String {
        let value = (self.field)(settings);
        match self.syntax {
            Syntax::ZeroAs(word) if value.is_zero() => format!("{word:?}"),
            Syntax::ZeroAs(_) | Syntax::Plain | Syntax::List(_) => value.to_toml(),
        }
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

/// A field of [`Settings`], of any type.
pub(super) trait SettingValue: ToToml {
    /// Replaces the value with that of a flag or an environment variable.
    fn set_from_text(&mut self, raw: &OsStr) -> anyhow::Result<()>;

    /// Replaces the value with one from the settings file.
    fn set_from_toml(&mut self, value: ValueDeserializer<'_>) -> Result<(), toml::de::Error>;

    /// Returns the possible values of an enumeration.
    fn choices(&self) -> Vec<String>;

    /// Returns true if the value must never appear in a message.
    fn is_secret(&self) -> bool;

    /// Returns true if the value is a number, a size or a duration of zero.
    fn is_zero(&self) -> bool {
        matches!(self.to_toml().trim_matches('"'), "0" | "0B" | "0s")
    }
}

impl<T: ParseSetting + DeserializeOwned + ToToml> SettingValue for T {
    fn set_from_text(&mut self, raw: &OsStr) -> anyhow::Result<()> {
        *self = T::read(raw)?;
        Ok(())
    }

    fn set_from_toml(&mut self, value: ValueDeserializer<'_>) -> Result<(), toml::de::Error> {
        *self = T::deserialize(value)?;
        Ok(())
    }

    fn choices(&self) -> Vec<String> {
        <T as ParseSetting>::choices()
    }

    fn is_secret(&self) -> bool {
        T::IS_SECRET
    }
}
