//! The values of the settings that select one of several choices.

use clap::ValueEnum;
use serde::Deserialize;

/// The authentication mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AuthChoice {
    /// Decide from the listen address and the other settings.
    Auto,
    /// Do not require access tokens.
    Off,
    /// Require an access token for every request.
    Required,
}

/// The runtime for the shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriverChoice {
    /// The default, which is `inline`.
    Auto,
    /// Run each shard on a worker thread.
    Inline,
    /// Run each shard on a Glommio executor, and fail to start if Glommio is unavailable.
    Glommio,
}

/// A storage class, which determines when a record is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StorageClass {
    /// Acknowledged once on the nodes' disks.
    Native,
    /// Acknowledged once in the tier's bucket.
    Standard,
    /// Acknowledged once in the Express buckets.
    Express,
}

/// The compression of records in the tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TierCompression {
    /// Compress each MiB separately with zstd.
    Zstd,
    /// Do not compress.
    None,
}
