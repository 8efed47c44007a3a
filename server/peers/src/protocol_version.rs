//! The versions of the peer protocol, and the refusal of a node that has none in common with this one.
//!
//! Every request on the peer port starts with a [`Hello`], which the recipient checks before it reads the request. The
//! forms of `Hello` and of [`VersionRefusal`] must never change, so that any two versions can explain a refusal.

use std::fmt;

use serde::{Deserialize, Serialize};
use telemetry::version;

/// The range of peer protocol versions that a node supports. A version covers the calls, the handshake,
/// `engine::peer_codec` and the framing.
///
/// - 13: Millrace 0.8.0. This version must still support it, which `fixture_tests` checks.
/// - 14: Millrace 0.9.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct ProtocolVersions {
    min: u16,
    max: u16,
}

/// The fields that identify the sender's version. They are absent if the sender is not a recent Millrace.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "hello", rename = "millrace")]
pub(crate) struct Hello {
    protocol: Option<ProtocolVersions>,
    /// The version of the sender's binary.
    version: Option<String>,
}

/// The caller has no protocol version in common with this node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("incompatible versions: the caller runs {caller}, and the node that it called runs {own}. {REMEDY}")]
pub(crate) struct VersionMismatch {
    caller: String,
    own: String,
}

/// The response that reports a [`VersionMismatch`]. Every version reads this form.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "welcome", rename = "refused")]
pub(crate) struct VersionRefusal {
    #[serde(rename = "why")]
    reason: String,
}

impl ProtocolVersions {
    fn supported() -> Self {
        #[cfg(feature = "faults")]
        if let Some(version) = engine::driver::faults::peer_protocol() {
            return Self { min: version, max: version };
        }
        Self { min: 13, max: 14 }
    }

    fn overlaps(self, other: Self) -> bool {
        self.min.max(other.min) <= self.max.min(other.max)
    }
}

impl Hello {
    /// Returns the fields of this node.
    pub(crate) fn own() -> Self {
        Self { protocol: Some(ProtocolVersions::supported()), version: Some(version::full().to_owned()) }
    }

    /// Checks that this node can serve the sender.
    pub(crate) fn check(&self) -> Result<(), VersionMismatch> {
        if self.protocol.is_some_and(|theirs| theirs.overlaps(ProtocolVersions::supported())) {
            return Ok(());
        }
        Err(VersionMismatch { caller: self.to_string(), own: Self::own().to_string() })
    }
}

impl fmt::Display for Hello {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.version, self.protocol) {
            // Anyone can send the version, and it is logged.
            (Some(version), Some(protocol)) => {
                let version: String = version.escape_debug().take(VERSION_CHARS_MAX).collect();
                write!(f, "Millrace {version} with peer protocol {}", protocol.max)
            }
            (None, _) | (_, None) => f.write_str("an unknown version"),
        }
    }
}

impl VersionRefusal {
    pub(crate) fn new(mismatch: &VersionMismatch) -> Self {
        Self { reason: mismatch.to_string() }
    }

    /// Returns the message for the operator of the caller.
    pub(crate) fn explain(self) -> String {
        self.reason
    }
}

const REMEDY: &str = "Stop all nodes, and start them with the same version (see CHANGELOG.md)";
const VERSION_CHARS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_need_a_common_version() {
        let versions = |min, max| ProtocolVersions { min, max };
        assert!(versions(1, 3).overlaps(versions(2, 5)) && versions(1, 1).overlaps(versions(1, 1)));
        assert!(!versions(1, 2).overlaps(versions(3, 4)) && !versions(3, 4).overlaps(versions(1, 2)));
    }
}
