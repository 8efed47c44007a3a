//! The value of `schema-registry-url`, which may contain a password.

use std::ffi::OsStr;
use std::fmt;

use anyhow::{Context as _, ensure};
use commands::redact::redact_urls;
use reqwest::Url;
use serde::Deserialize;

use super::parse::ParseSetting;
use super::print::{ToToml, UNSET};

/// The base URL of a Confluent-compatible schema registry, if there is one. Its `Debug` output has no credentials.
#[derive(Clone, Default, Deserialize)]
#[serde(try_from = "String")]
pub struct SchemaRegistryUrl(pub Option<Url>);

impl TryFrom<String> for SchemaRegistryUrl {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        let usage = "it must be an http or https URL without a query, such as http://registry.example:8081";
        let url = Url::parse(text.trim()).context(usage)?;
        ensure!(matches!(url.scheme(), "http" | "https") && url.query().is_none() && url.fragment().is_none(), usage);
        Ok(Self(Some(url)))
    }
}

impl ParseSetting for SchemaRegistryUrl {
    const IS_SECRET: bool = true;

    fn read(raw: &OsStr) -> anyhow::Result<Self> {
        String::read(raw)?.try_into()
    }
}

impl ToToml for SchemaRegistryUrl {
    fn to_toml(&self) -> String {
        self.0.as_ref().map_or_else(|| UNSET.to_owned(), |url| redact_urls(url.as_str()).to_toml())
    }
}

impl fmt::Debug for SchemaRegistryUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_toml())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_urls_are_accepted_and_passwords_are_hidden() {
        let read = |text: &str| SchemaRegistryUrl::read(OsStr::new(text));
        assert_eq!(format!("{:?}", read("https://me:secret@host/api").unwrap()), "\"https://***@host/api\"");
        for text in ["", "registry:8081", "file:///schemas", "http://host/?a=b"] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
