//! Validation of settings that parse correctly but are out of range, contradictory or unsafe.
//!
//! A message about one setting begins with `<setting> is `, so that the caller can add the value's source.

use std::net::SocketAddr;

use anyhow::bail;
use commands::duration::Period;
use commands::path::parse_path;
use commands::retention::Retention;
use commands::size::ByteSize;
use commands::time::{InvalidTime, parse_absolute_time};
use engine::shard::ErasureDeadline;
use model::RetentionPolicy;
use model::claim::CLASS_SHARDS_MAX;
use model::placement::GROUPS_COUNT_MAX;
use peers::identity::JoinSecret;
use replication::ReplicaConfig;
use telemetry::clock::now_ms;

use super::bounds::{check_at_least, check_within};
use super::{AuthChoice, Settings, StorageClass, recorded_shards_count};

impl Settings {
    /// Validates the settings, individually and in combination.
    ///
    /// # Errors
    ///
    /// A message for the operator about the first invalid or unsafe setting.
    pub fn check(&self) -> anyhow::Result<()> {
        self.check_plaintext()?;
        self.check_insecure()?;
        if self.peer_listen.get().is_some() {
            self.check_peer_listen()?;
        }
        self.check_durations()?;
        self.check_join()?;
        self.check_peer_advertise()?;
        self.check_kafka()?;
        self.check_tls()?;
        self.check_identities()?;
        self.audit_trim_before_ms()?;
        if !api::json::is_location(&self.location) {
            bail!("location is `{}`, but must be 1 to 64 letters, digits, colons, periods and hyphens", self.location);
        }
        // The value of every Kubernetes label must be valid, and those may contain underscores.
        if !self.zone.is_empty() && !api::json::is_location(&self.zone.replace('_', "-")) {
            bail!(
                "zone is `{}`, but must be at most 64 letters, digits, colons, periods, hyphens and underscores",
                self.zone
            );
        }
        if self.auth == AuthChoice::Off && self.root_token.is_some() {
            bail!("a root token is set, but `auth` is off, so the token would have no effect. Remove one of them");
        }
        if self.data.as_os_str().is_empty() {
            bail!("data is empty, but must be the path of the data directory");
        }
        if !(TIER_CHUNK_BYTES_MIN..=TIER_CHUNK_BYTES_MAX).contains(&self.tier_chunk_bytes) {
            bail!(
                "tier-chunk-bytes is {}, but must be from {TIER_CHUNK_BYTES_MIN} to {TIER_CHUNK_BYTES_MAX}",
                self.tier_chunk_bytes
            );
        }
        check_tier_directory("tier", &self.tier)?;
        self.tier_express.split(',').try_for_each(|url| check_tier_directory("tier-express", url.trim()))?;
        if self.tier.is_empty() && (self.storage_class == StorageClass::Standard || !self.tier_express.is_empty()) {
            bail!("tier is empty, but the storage classes standard and express require it");
        }
        if self.tier_express.is_empty() && self.storage_class == StorageClass::Express {
            bail!("tier-express is empty, but the storage class express requires it");
        }
        if !(1..=CLASS_SHARDS_MAX).contains(&self.class_shards) {
            bail!("class-shards is {}, but must be from 1 to {CLASS_SHARDS_MAX}", self.class_shards);
        }
        self.check_erasure_deadline()?;
        self.check_idempotency()?;
        self.check_bounds()?;
        if self.worker_bytes_max < WORKER_BYTES_MIN {
            bail!("worker-bytes-max is {}, but must be at least {WORKER_BYTES_MIN}", self.worker_bytes_max);
        }
        Ok(())
    }

    /// Returns `audit-trim-before` in Unix milliseconds, if it is set.
    ///
    /// # Errors
    ///
    /// A message for the operator, unless it is a time in the past.
    pub fn audit_trim_before_ms(&self) -> anyhow::Result<Option<u64>> {
        let text = &self.audit_trim_before;
        match parse_absolute_time(text) {
            Err(_) if text.is_empty() => Ok(None),
            Ok(time_ms) if time_ms <= now_ms() => Ok(Some(time_ms)),
            Ok(_) | Err(InvalidTime::Malformed) => {
                bail!("audit-trim-before is `{text}`, but must be a past time like 2026-12-30T12:00:00Z")
            }
            Err(error) => bail!("audit-trim-before is `{text}`: {error}"),
        }
    }
}

/// Checks the path in a `file:` URL, which the tier uses as it is.
fn check_tier_directory(name: &str, url: &str) -> anyhow::Result<()> {
    let Some(directory) = tiering::bucket::Bucket::directory(url) else { return Ok(()) };
    match parse_path(directory) {
        Ok(path) if path == directory => Ok(()),
        Ok(path) => bail!("{name} is `{url}`, but a URL needs the full path. Write `file:{}`", path.display()),
        Err(error) => bail!("{name} is `{url}`: {error}"),
    }
}

/// Returns whether a peer address has a host and a port, and fits in a node's row of the cluster map.
fn is_host_and_port(address: &str) -> bool {
    let is_valid =
        |(host, port): (&str, &str)| (1..=255).contains(&host.len()) && port.parse::<u16>().is_ok_and(|port| port > 0);
    address.rsplit_once(':').is_some_and(is_valid)
}

impl Settings {
    fn check_peer_listen(&self) -> anyhow::Result<()> {
        if self.requires_tokens() && self.root_token.get().is_none() {
            bail!(
                "access tokens are required, so all nodes of the cluster need the same root token. Set it with \
             --root-token-file"
            );
        }
        Ok(())
    }

    fn check_durations(&self) -> anyhow::Result<()> {
        let election_timeout_min = Period::from_micros(ReplicaConfig::ELECTION_TIMEOUT_US_MIN);
        let election_timeout_max = Period::from_micros(ReplicaConfig::ELECTION_TIMEOUT_US_MAX);
        check_within("election-timeout", self.election_timeout, election_timeout_min..=election_timeout_max)?;
        check_within("latency-goal", self.latency_goal, Period::from_millis(1)..=Period::from_secs(10))?;
        check_within("busy-poll", self.busy_poll, Period::ZERO..=BUSY_POLL_MAX)?;
        check_within("tier-flush", self.tier_flush, Period::from_secs(1)..=TIER_FLUSH_MAX)?;
        if self.tier_orphan_age < ORPHAN_AGE_MIN {
            bail!(
                "tier-orphan-age is {}, but must be at least {ORPHAN_AGE_MIN}, so that uploads in progress are not \
                 deleted",
                self.tier_orphan_age
            );
        }
        if self.scrub_interval != Period::ZERO {
            check_at_least("scrub-interval", self.scrub_interval, Period::from_days(1))?;
        }
        if let Some(Retention(RetentionPolicy::AgeSecs(secs))) = self.audit_retention {
            check_at_least("audit-retention", Period::from_secs(secs), Period::from_days(1))?;
        }
        Ok(())
    }

    fn check_join(&self) -> anyhow::Result<()> {
        if !matches!(self.replication_factor, 3 | 5) {
            bail!("replication-factor is {}, but must be 3 or 5", self.replication_factor);
        }
        let has_secret = JoinSecret::read(&self.join_secret_file)?.is_some();
        let requirement = match self.peer_listen.get() {
            _ if self.join.is_empty() => return Ok(()),
            _ if !self.join_addresses().iter().all(|address| is_host_and_port(address)) => {
                "must list addresses of the form HOST:PORT, separated by commas"
            }
            None => "requires --peer-listen with the address of this node",
            Some(address) if self.peer_listen.is_resolved() && !address.ip().is_loopback() && !has_secret => {
                "requires --join-secret-file with the same secret on all nodes, so that no other host can pose \
                 as one of them"
            }
            Some(_) => return Ok(()),
        };
        bail!("join is `{}`, but {requirement}", self.join)
    }

    fn check_peer_advertise(&self) -> anyhow::Result<()> {
        let address = &self.peer_advertise;
        let is_wildcard = address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified());
        if !address.is_empty() && (is_wildcard || !is_host_and_port(address)) {
            bail!("peer-advertise is `{address}`, but must be the HOST:PORT at which other nodes reach this node");
        }
        Ok(())
    }

    fn check_idempotency(&self) -> anyhow::Result<()> {
        let bytes = self.idempotency_bytes_max;
        if bytes.0 > 0 && bytes < IDEMPOTENCY_BYTES_MIN {
            bail!("idempotency-bytes-max is {bytes}, but must be at least {IDEMPOTENCY_BYTES_MIN}");
        }
        check_within("idempotency-window", self.idempotency_window, Period::from_secs(1)..=Period::from_days(1))
    }

    fn check_erasure_deadline(&self) -> anyhow::Result<()> {
        if self.erasure_deadline == Period::ZERO {
            return Ok(());
        }
        let allowed = Period::from_days(ErasureDeadline::DAYS_MIN)..=ERASURE_DEADLINE_MAX;
        check_within("erasure-deadline", self.erasure_deadline, allowed)?;
        self.check_erasure_within(self.erasure_deadline)
    }

    /// Checks that no setting delays erasure beyond `deadline`.
    pub(super) fn check_erasure_within(&self, deadline: Period) -> anyhow::Result<()> {
        // A record is erased only after its upload, and an orphan only when it is old enough.
        let max = Period(deadline.0.saturating_sub(Period::from_days(2).0));
        for (name, period) in [("tier-flush", self.tier_flush), ("tier-orphan-age", self.tier_orphan_age)] {
            if period > max {
                bail!(
                    "{name} is {period}, but must be at most {max} to keep the erasure deadline of {deadline}. \
                     Lower it, or raise erasure-deadline"
                );
            }
        }
        Ok(())
    }

    /// Checks the engine's limits early. The engine itself would check them only after the port is bound.
    fn check_bounds(&self) -> anyhow::Result<()> {
        for (name, value) in [("workers", self.workers), ("shards", self.shards)] {
            if value > THREADS_MAX {
                bail!("{name} is {value}, but must be at most {THREADS_MAX}");
            }
        }
        if self.groups > GROUPS_COUNT_MAX {
            bail!("raft-groups is {}, but must be at most {GROUPS_COUNT_MAX}", self.groups);
        }
        let segment_bytes = self.segment_bytes;
        if segment_bytes < SEGMENT_BYTES_MIN || !segment_bytes.0.is_multiple_of(4096) {
            bail!(
                "segment-bytes is {segment_bytes}, but must be a multiple of 4KiB and at least \
                 {SEGMENT_BYTES_MIN}"
            );
        }
        if self.replace_blank_drives && self.drives.0.is_empty() {
            bail!("replace-blank-drives is set, but there are no drives. Set --drives, or turn the setting off");
        }
        if self.replace_blank_drives && self.peer_listen.0.is_none() {
            bail!("replace-blank-drives is set, but a single server cannot refill a drive. Set --peer-listen");
        }
        // The layout of an existing data directory overrides the settings.
        let is_new = recorded_shards_count(&self.data).is_none();
        // The default count is chosen to fit the log.
        // The limit applies to each drive.
        let shards = self.shards.max(1).div_ceil(u16::try_from(self.drives.0.len()).unwrap_or(u16::MAX).max(1));
        let needed = SEGMENTS_MIN.saturating_mul(shards.into()).saturating_mul(segment_bytes.0);
        if is_new && self.log_bytes_max.0 > 0 && self.log_bytes_max.0 < needed {
            bail!(
                "log-bytes-max is {}, but must be at least {} for {} with {SEGMENTS_MIN} segments of \
                 {segment_bytes} each. Raise it, or use fewer shards or smaller segments",
                self.log_bytes_max,
                ByteSize(needed),
                engine::driver::pluralize(shards.into(), "shard")
            );
        }
        Ok(())
    }

    fn check_tls(&self) -> anyhow::Result<()> {
        let has_cert = !self.tls_cert.as_os_str().is_empty();
        let has_key = !self.tls_key.as_os_str().is_empty();
        if has_cert != has_key {
            bail!("tls-cert and tls-key must be set together");
        }
        if self.tls_self_signed && has_cert {
            bail!("tls-self-signed cannot be combined with tls-cert and tls-key. Use one or the other");
        }
        if !self.tls_client_ca.as_os_str().is_empty() && self.client_tls().is_none() {
            bail!("tls-client-ca requires TLS. Set tls-cert and tls-key");
        }
        Ok(())
    }
}

/// Enough for several request bodies and reads of the maximum size at once.
pub const WORKER_BYTES_MIN: ByteSize = ByteSize(32 << 20);
/// Maximum number of workers, and of shards.
const THREADS_MAX: u16 = 256;
/// The engine's minimum segment size.
const SEGMENT_BYTES_MIN: ByteSize = ByteSize(16 << 20);
/// The engine's minimum number of segments per log.
pub const SEGMENTS_MIN: u64 = 4;
/// Smaller chunks would be merged again.
const TIER_CHUNK_BYTES_MIN: ByteSize = ByteSize(8 << 20);
/// Larger chunks take too long to upload over a slow network.
const TIER_CHUNK_BYTES_MAX: ByteSize = ByteSize(64 << 20);
/// A worker that polls for so long is hardly ever idle.
const BUSY_POLL_MAX: Period = Period::from_micros(65_535);
/// A longer delay would defeat the purpose of a tier.
const TIER_FLUSH_MAX: Period = Period::from_days(30);
/// Within this time, a leader must have committed the chunks that it uploaded, or have lost its leadership.
const ORPHAN_AGE_MIN: Period = Period::from_secs(300);
/// Room for about 800 idempotency keys.
const IDEMPOTENCY_BYTES_MIN: ByteSize = ByteSize(64 << 10);
/// The longest erasure deadline: ten years.
const ERASURE_DEADLINE_MAX: Period = Period::from_days(3650);
