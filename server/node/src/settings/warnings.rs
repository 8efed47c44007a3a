//! Warnings about likely mistakes that do not prevent a start: unknown environment variables, and secret files that
//! other users can access.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Returns a warning for each `MILLRACE_` variable that is not in `known`, with a suggestion if it looks like a typo.
pub(super) fn unknown_variables(
    variables: impl Iterator<Item = (OsString, OsString)>,
    known: &[&'static str],
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, value) in variables {
        let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX)) else { continue };
        if known.contains(&name) || DEVELOPMENT_VARIABLES.contains(&name) || is_kubernetes_variable(name, &value) {
            continue;
        }
        let nearest = known.iter().map(|known| (edit_distance(name, known), known)).min();
        let hint = match nearest.filter(|(distance, known)| *distance <= typo_distance_max(name, known)) {
            Some((_, known)) => format!(": did you mean {known}?"),
            None => "; see `millrace serve --help` for the valid names".to_owned(),
        };
        warnings.push(format!("unknown environment variable {name} is ignored{hint}"));
    }
    warnings.sort();
    warnings
}

/// Recognizes the variables that Kubernetes injects into every container for a service named `millrace`.
fn is_kubernetes_variable(name: &str, value: &OsStr) -> bool {
    let is_address = value.to_str().is_some_and(|value| value.starts_with("tcp://") || value.starts_with("udp://"));
    name.starts_with("MILLRACE_SERVICE_")
        || (name.starts_with("MILLRACE_PORT") && (is_address || name.contains("_TCP_")))
}

/// Returns a warning if other users can access a file that holds a secret.
///
/// A file that root has given to a service's group may be readable by that group. Kubernetes mounts such files.
pub(super) fn readable_by_others(setting: &str, path: &Path) -> Option<String> {
    // A missing file is reported elsewhere.
    let metadata = std::fs::metadata(path).ok()?;
    let is_shared_with_service = metadata.uid() == 0 && metadata.gid() != 0;
    let (forbidden, wanted) = if is_shared_with_service { (0o037, 640) } else { (0o077, 600) };
    let mode = metadata.mode() & 0o7777;
    (mode & forbidden != 0).then(|| {
        let path = path.display();
        format!(
            "{setting} {path} holds a secret, but other users can access it (mode {mode:04o}). Run: \
             chmod {wanted} {path}"
        )
    })
}

/// Returns the Levenshtein distance between two names.
fn edit_distance(one: &str, other: &str) -> usize {
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (i, a) in one.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, b) in other.bytes().enumerate() {
            let changed = diagonal + usize::from(a != b);
            diagonal = row[j + 1];
            row[j + 1] = changed.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[other.len()]
}

/// Returns the largest edit distance that counts as a typo. It grows with the length, because three edits turn any
/// three-letter word into any other.
fn typo_distance_max(one: &str, other: &str) -> usize {
    (one.len().max(other.len()) - PREFIX.len()) / CHARACTERS_PER_TYPO
}

/// The prefix of Millrace's environment variables.
const PREFIX: &str = "MILLRACE_";
/// One typo is tolerated for this many characters.
const CHARACTERS_PER_TYPO: usize = 4;
/// Variables that the project's tests and build read.
const DEVELOPMENT_VARIABLES: [&str; 4] = ["MILLRACE_BIN", "MILLRACE_COMMIT", "MILLRACE_FAULTS", "MILLRACE_FAULTS_BIN"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_variable_is_reported_with_a_suggestion() {
        let variables = [
            ("MILLRACE_LISEN", "8080"),
            ("MILLRACE_LISTEN", "8080"),
            ("MILLRACE_SOMETHING_ELSE", "1"),
            ("MILLRACE_PORT", "tcp://10.0.0.1:80"),
            ("MILLRACE_PORT_80_TCP_ADDR", "10.0.0.1"),
            ("MILLRACE_SERVICE_HOST", "10.0.0.1"),
            ("HOME", "/"),
        ];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let warnings = unknown_variables(variables.into_iter(), &["MILLRACE_LISTEN", "MILLRACE_LOG"]);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(
            warnings[0].contains("variable MILLRACE_LISEN is ignored")
                && warnings[0].contains("did you mean MILLRACE_LISTEN?")
        );
        assert!(warnings[1].contains("MILLRACE_SOMETHING_ELSE") && !warnings[1].contains("did you mean"));
    }

    #[test]
    fn only_typos_get_a_suggestion() {
        let known = ["MILLRACE_LOG", "MILLRACE_DATA", "MILLRACE_DRIVER", "MILLRACE_LOG_FORMAT", "MILLRACE_TLS_KEY"];
        let warning = |name: &str| {
            let variables = [(name.into(), "x".into())];
            unknown_variables(variables.into_iter(), &known).pop()
        };
        for (name, suggestion) in [
            ("MILLRACE_DATE", "MILLRACE_DATA"),
            ("MILLRACE_LOGS", "MILLRACE_LOG"),
            ("MILLRACE_DRVER", "MILLRACE_DRIVER"),
            ("MILLRACE_LOGFORMATS", "MILLRACE_LOG_FORMAT"),
        ] {
            let warning = warning(name).expect("an unknown variable");
            assert!(warning.ends_with(&format!(": did you mean {suggestion}?")), "{warning}");
        }
        for name in ["MILLRACE_BAG", "MILLRACE_", "MILLRACE_DIR", "MILLRACE_URL", "MILLRACE_FLY_KEY"] {
            let warning = warning(name).expect("an unknown variable");
            assert!(!warning.contains("did you mean"), "{warning}");
        }
        for name in DEVELOPMENT_VARIABLES {
            assert_eq!(warning(name), None);
        }
    }

    #[test]
    fn edit_distance_counts_insertions_deletions_and_substitutions() {
        for (one, other, expected) in
            [("", "", 0), ("abc", "abc", 0), ("abc", "ac", 1), ("abc", "axc", 1), ("", "abc", 3)]
        {
            assert_eq!(edit_distance(one, other), expected, "{one} {other}");
        }
    }
}
