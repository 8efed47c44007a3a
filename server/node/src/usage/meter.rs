//! The kinds of usage meters. Their names are stored on disk and must not change.

use std::fmt;

use model::config::MeteredClass;
use model::{BasinName, Operation};
use serde::{Deserialize, Serialize};
use telemetry::clock::now_ms;

/// A metered quantity, represented by its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Meter(u8);

/// The entity that usage is attributed to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum MeterScope {
    /// The account.
    Account,
    /// A basin.
    Basin(BasinName),
}

/// Stored names of the meters: first the data-plane meters, then one per operation, then stored bytes.
const NAMES: [&str; 38] = [
    "append-ops.native",
    "append-ops.express",
    "append-ops.standard",
    "append-bytes.native",
    "append-bytes.express",
    "append-bytes.standard",
    "read-ops.streaming",
    "read-ops.unary",
    "read-bytes",
    "list-basins",
    "create-basin",
    "delete-basin",
    "reconfigure-basin",
    "get-basin-config",
    "issue-access-token",
    "revoke-access-token",
    "list-access-tokens",
    "list-streams",
    "create-stream",
    "delete-stream",
    "get-stream-config",
    "reconfigure-stream",
    "check-tail",
    "append",
    "read",
    "trim",
    "fence",
    "account-metrics",
    "basin-metrics",
    "stream-metrics",
    "list-locations",
    "get-default-location",
    "set-default-location",
    "list-network-policies",
    "create-network-policy",
    "get-network-policy",
    "delete-network-policy",
    "stored-bytes",
];

/// Number of meters.
pub(crate) const METERS_COUNT: usize = NAMES.len();
const OPERATIONS_FROM: u8 = 9;

impl Meter {
    /// Streaming read operations: minutes of a session.
    pub const READ_STREAMING: Self = Self(6);
    /// Unary read operations.
    pub const READ_UNARY: Self = Self(7);
    /// Metered bytes read.
    pub const READ_BYTES: Self = Self(8);

    /// Stored metered bytes. This is a sampled gauge, not a counter.
    pub const STORED: Self = Self(37);

    /// Combines two values of the same minute: the sum for a counter, the maximum for a gauge.
    #[must_use]
    pub(crate) fn combine(self, a: u64, b: u64) -> u64 {
        if self == Self::STORED { a.max(b) } else { a.saturating_add(b) }
    }

    /// Returns the meter for append operations. One operation is a minute of appends to a stream over a connection.
    #[must_use]
    pub const fn append_ops(class: MeteredClass) -> Self {
        Self(class as u8)
    }

    /// Returns the meter for appended metered bytes.
    #[must_use]
    pub const fn append_bytes(class: MeteredClass) -> Self {
        Self(3 + class as u8)
    }

    /// Returns the meter that counts requests for `operation`.
    ///
    /// # Panics
    /// If the operation is an extension, which S2's usage metrics do not know.
    #[must_use]
    pub const fn operation(operation: Operation) -> Self {
        assert!(!operation.is_extension(), "only the operations of the S2 API are metered");
        Self(OPERATIONS_FROM + operation as u8 - 1)
    }

    /// Returns the meters of the operations of the S2 API, in numeric order.
    pub fn operations() -> impl Iterator<Item = Self> {
        Operation::ALL.into_iter().filter(|op| !op.is_extension()).map(Self::operation)
    }

    /// Returns the meter with this stored name.
    #[must_use]
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let index = NAMES.iter().position(|known| *known == name)?;
        Some(Self(u8::try_from(index).expect("fewer than 256 meters")))
    }

    /// Returns the stored name.
    #[must_use]
    pub fn name(self) -> &'static str {
        NAMES[self.index()]
    }

    /// Returns the meter's index in an array of [`METERS_COUNT`] elements.
    #[must_use]
    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns all meters.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..u8::try_from(METERS_COUNT).expect("fewer than 256 meters")).map(Self)
    }
}

impl fmt::Display for MeterScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account => f.write_str("-"),
            Self::Basin(name) => write!(f, "{name}"),
        }
    }
}

impl MeterScope {
    /// Parses the stored form.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text {
            "-" => Some(Self::Account),
            name => BasinName::try_from(name).ok().map(Self::Basin),
        }
    }
}

/// A part of a serialised [`UsageKey`] that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidUsageKey {
    #[error("unknown meter `{0}`")]
    Meter(String),
    #[error("invalid basin name `{0}`")]
    Scope(String),
}

impl TryFrom<String> for Meter {
    type Error = InvalidUsageKey;

    fn try_from(name: String) -> Result<Self, InvalidUsageKey> {
        Self::from_name(&name).ok_or(InvalidUsageKey::Meter(name))
    }
}

impl From<Meter> for String {
    fn from(meter: Meter) -> Self {
        meter.name().to_owned()
    }
}

impl TryFrom<String> for MeterScope {
    type Error = InvalidUsageKey;

    fn try_from(text: String) -> Result<Self, InvalidUsageKey> {
        Self::parse(&text).ok_or(InvalidUsageKey::Scope(text))
    }
}

impl From<MeterScope> for String {
    fn from(scope: MeterScope) -> Self {
        scope.to_string()
    }
}

/// Key of a usage count: minute since the Unix epoch, scope and meter.
pub type UsageKey = (u32, MeterScope, Meter);

/// Returns the wall-clock time in minutes since the Unix epoch.
#[must_use]
pub fn minute_now() -> u32 {
    u32::try_from(now_ms() / 60_000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node rejects a query with a meter that it does not know, so a new one needs care in a rolling upgrade.
    #[test]
    fn the_number_of_meters_is_that_of_protocol_13() {
        assert_eq!(NAMES.len(), 38);
    }

    #[test]
    fn meters_have_the_names_they_are_stored_under() {
        for (meter, name) in [
            (Meter::append_ops(MeteredClass::Native), "append-ops.native"),
            (Meter::append_ops(MeteredClass::Standard), "append-ops.standard"),
            (Meter::append_bytes(MeteredClass::Express), "append-bytes.express"),
            (Meter::READ_STREAMING, "read-ops.streaming"),
            (Meter::READ_UNARY, "read-ops.unary"),
            (Meter::READ_BYTES, "read-bytes"),
            (Meter::STORED, "stored-bytes"),
        ] {
            assert_eq!(meter.name(), name);
            assert_eq!(Meter::from_name(name), Some(meter));
        }
        for operation in Operation::ALL.into_iter().filter(|op| !op.is_extension()) {
            assert_eq!(Meter::operation(operation).name(), operation.as_str());
        }
        assert_eq!(Meter::all().count(), METERS_COUNT);
    }
}
