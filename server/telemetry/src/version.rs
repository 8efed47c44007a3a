//! The version, commit and optimisation of this build.
//!
//! The binary describes its build when it starts. If a library embedded the commit, every commit would rebuild the
//! whole server.

use std::sync::OnceLock;

/// The package version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The properties of the build of this binary.
#[derive(Debug, Clone, Copy)]
pub struct Build {
    /// The commit hash, or `unknown`.
    pub commit: &'static str,
    /// Cargo's `opt-level`.
    pub opt_level: &'static str,
    /// Cargo's `debug-assertions`.
    pub has_debug_assertions: bool,
}

impl Build {
    fn is_optimised(&self) -> bool {
        matches!(self.opt_level, "2" | "3") && !self.has_debug_assertions
    }
}

static BUILD: OnceLock<Build> = OnceLock::new();

/// Records how the binary was built. Only the first call has an effect.
pub fn set_build(build: Build) {
    BUILD.get_or_init(|| build);
}

/// Returns the commit from which the binary was built, or `unknown`.
pub fn commit() -> &'static str {
    BUILD.get().map_or("unknown", |build| build.commit)
}

/// Returns whether the binary is fit for production and for measurements, as with the profiles `release` and `dist`.
pub fn is_optimised() -> bool {
    BUILD.get().is_some_and(Build::is_optimised)
}

/// Returns the version and the commit, as `--version` prints them.
pub fn full() -> &'static str {
    static FULL: OnceLock<String> = OnceLock::new();
    FULL.get_or_init(|| format!("{VERSION} ({})", commit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_optimisation_without_debug_assertions_counts() {
        let build = |opt_level, has_debug_assertions| Build { commit: "unknown", opt_level, has_debug_assertions };
        assert!(build("2", false).is_optimised() && build("3", false).is_optimised());
        for opt_level in ["0", "1", "s", "z"] {
            assert!(!build(opt_level, false).is_optimised(), "{opt_level}");
        }
        assert!(!build("3", true).is_optimised());
    }
}
