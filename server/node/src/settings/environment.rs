//! The environment variables from which settings are read.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use super::print::Source;

/// A copy of the environment variables.
pub(super) struct Environment(BTreeMap<OsString, OsString>);

impl FromIterator<(OsString, OsString)> for Environment {
    fn from_iter<I: IntoIterator<Item = (OsString, OsString)>>(variables: I) -> Self {
        Self(variables.into_iter().collect())
    }
}

impl Environment {
    /// Returns the value of a variable. An empty variable counts as unset, unless it is one of [`SECRETS`].
    pub(super) fn find(&self, name: &'static str) -> Option<(OsString, Source)> {
        let value = self.0.get(OsStr::new(name)).filter(|value| !value.is_empty() || SECRETS.contains(&name))?;
        Some((value.clone(), Source::Environment(name)))
    }

    /// Returns all variables with their values, in alphabetical order.
    pub(super) fn variables(&self) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
        self.0.iter().map(|(name, value)| (name.to_string_lossy(), value.to_string_lossy()))
    }
}

/// An empty root token is almost certainly a mistake, so these variables must not count as unset when empty.
const SECRETS: [&str; 2] = ["MILLRACE_ROOT_TOKEN", "MILLRACE_ROOT_TOKEN_FILE"];
