//! The version and commit of this build.
//!
//! The binary sets the commit when it starts. If a library embedded it, every commit would rebuild the whole server.

use std::sync::OnceLock;

/// The package version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit from which the binary was built. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the commit from which the binary was built, or `unknown`.
pub fn commit() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}

/// Returns the version and the commit, as `--version` prints them.
pub fn full() -> &'static str {
    static FULL: OnceLock<String> = OnceLock::new();
    FULL.get_or_init(|| format!("{VERSION} ({})", commit()))
}
