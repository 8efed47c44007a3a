//! The environment variables from which settings are read, including the old names of renamed settings.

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
    /// Returns the value of the first variable in `names` that is set.
    pub(super) fn find(&self, names: &[&'static str]) -> Option<(OsString, Source)> {
        names.iter().find_map(|name| Some((self.get(name)?.clone(), Source::Environment(name))))
    }

    /// Returns a warning if both the current and the old name of a variable are set.
    pub(super) fn conflict_warning(&self, names: &[&'static str]) -> Option<String> {
        let mut set = names.iter().filter(|name| self.get(name).is_some());
        let (used, ignored) = (set.next()?, set.next()?);
        Some(format!("environment variable {ignored} is ignored, because its new name {used} is also set"))
    }

    /// Returns all variables with their values.
    pub(super) fn variables(&self) -> impl Iterator<Item = (OsString, OsString)> {
        self.0.clone().into_iter()
    }

    /// Returns the value of a variable. An empty variable counts as unset, unless it is one of [`SECRETS`].
    fn get(&self, name: &str) -> Option<&OsString> {
        self.0.get(OsStr::new(name)).filter(|value| !value.is_empty() || SECRETS.contains(&name))
    }
}

/// An empty root token is almost certainly a mistake, so these variables must not count as unset when empty.
const SECRETS: [&str; 2] = ["MILLRACE_ROOT_TOKEN", "MILLRACE_ROOT_TOKEN_FILE"];
