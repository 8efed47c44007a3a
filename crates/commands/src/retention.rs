//! Retention times in flags and settings: `12h`, `30d` or `infinite`.

use std::fmt;
use std::str::FromStr;

use anyhow::Context as _;
use model::RetentionPolicy;
use serde::Deserialize;

use crate::duration::format_seconds;

/// The time for which records are kept. A number needs a unit, so that `30` cannot be mistaken for 30 days.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Retention(pub RetentionPolicy);

impl Retention {
    /// The retention of a basin that reports none: seven days.
    pub const DEFAULT: Self = Self(RetentionPolicy::DEFAULT);
}

impl FromStr for Retention {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        if text.trim() == "infinite" {
            return Ok(Self(RetentionPolicy::Infinite));
        }
        let age = humantime::parse_duration(text.trim()).ok();
        let age = age.filter(|age| !age.is_zero() && age.subsec_nanos() == 0);
        let age =
            age.context("expected `infinite`, or at least one whole second with a unit, such as 90s, 12h or 30d")?;
        Ok(Self(RetentionPolicy::AgeSecs(age.as_secs())))
    }
}

impl TryFrom<String> for Retention {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        text.parse()
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            RetentionPolicy::AgeSecs(secs) => f.write_str(&format_seconds(secs)),
            RetentionPolicy::Infinite => f.write_str("infinite"),
        }
    }
}
