//! The version and commit of this build.

/// The package version.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The commit from which this binary was built, or `unknown` if the build script could not determine it.
pub(crate) const COMMIT: &str = env!("MILLRACE_COMMIT");
/// The version and the commit, as `--version` prints them.
pub(crate) const FULL: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("MILLRACE_COMMIT"), ")");
