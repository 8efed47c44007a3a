//! Settings that are well written and yet make no sense, alone or together.

use model::claim::CLASS_SHARDS_MAX;

use super::{AuthChoice, Settings, StorageClass, recorded_shards_count};
use crate::peers::identity::JoinSecret;
use crate::size::ByteSize;

impl Settings {
    /// Refuses what would be unsafe.
    ///
    /// # Errors
    /// The text is for the operator.
    pub(crate) fn check(&self) -> Result<(), String> {
        if !self.listen.ip().is_loopback() && !self.insecure && !self.has_tls() {
            return Err(format!(
                "refusing to listen on {} without TLS: it is not a loopback address, and everyone on the way could read \
                 records and access tokens. Give --tls-cert and --tls-key (or --tls-self to try it out), listen on \
                 127.0.0.1, or pass --insecure when the network is trusted (with --auth required if clients shall need \
                 access tokens)",
                self.listen
            ));
        }
        if self.peer_listen.get().is_some() {
            self.check_peer_listen()?;
        }
        self.check_join()?;
        self.check_tls()?;
        if !api::json::is_location(&self.location) {
            return Err(format!(
                "location is `{}`, and must be 1 to 64 letters, digits, colons, periods and hyphens",
                self.location
            ));
        }
        if !self.zone.is_empty() && !api::json::is_location(&self.zone) {
            return Err(format!(
                "zone is `{}`, and must be up to 64 letters, digits, colons, periods and hyphens",
                self.zone
            ));
        }
        if self.auth == AuthChoice::Off && self.root_token.is_some() {
            return Err(
                "there is a root token, but `auth` is off, so nobody would need it: leave one of them out".into()
            );
        }
        if self.data.as_os_str().is_empty() {
            return Err("data is empty, and must name the directory that holds everything".to_owned());
        }
        if !(1..=TIER_FLUSH_SECS_MAX).contains(&self.tier_flush_secs) {
            return Err(format!("tier-flush-secs is {}, and may be 1 to {TIER_FLUSH_SECS_MAX}", self.tier_flush_secs));
        }
        if !(TIER_CHUNK_BYTES_MIN..=TIER_CHUNK_BYTES_MAX).contains(&self.tier_chunk_bytes) {
            return Err(format!(
                "tier-chunk-bytes is {}, and may be {TIER_CHUNK_BYTES_MIN} to {TIER_CHUNK_BYTES_MAX}",
                self.tier_chunk_bytes
            ));
        }
        if self.tier.is_empty() && (self.storage_class == StorageClass::Standard || !self.tier_express.is_empty()) {
            return Err("tier is empty, and the storage classes standard and express need one".to_owned());
        }
        if self.tier_express.is_empty() && self.storage_class == StorageClass::Express {
            return Err("tier-express is empty, and the storage class express needs its buckets".to_owned());
        }
        if !(1..=CLASS_SHARDS_MAX).contains(&self.class_shards) {
            return Err(format!("class-shards is {}, and may be 1 to {CLASS_SHARDS_MAX}", self.class_shards));
        }
        if self.tier_strays_age_secs < STRAYS_AGE_SECS_MIN {
            return Err(format!(
                "tier-strays-age-secs is {}, and must be at least {STRAYS_AGE_SECS_MIN}: an object may be on its way for a while",
                self.tier_strays_age_secs
            ));
        }
        self.check_bounds()?;
        if self.front_bytes_max < FRONT_BYTES_MIN {
            return Err(format!("front-bytes-max is {}, and must be at least {FRONT_BYTES_MIN}", self.front_bytes_max));
        }
        Ok(())
    }
}

impl Settings {
    /// Whether the port speaks TLS.
    #[must_use]
    pub(crate) fn has_tls(&self) -> bool {
        self.tls_self || !self.tls_cert.as_os_str().is_empty()
    }

    fn check_peer_listen(&self) -> Result<(), String> {
        if self.requires_tokens() && self.root_token.get().is_none() {
            return Err("requests need an access token here, and on a cluster all nodes have to know the same root token: give it \
                 with --root-token-file"
                .to_owned());
        }
        Ok(())
    }

    fn check_join(&self) -> Result<(), String> {
        let has_secret = JoinSecret::read(&self.join_secret_file)?.is_some();
        let why = match self.peer_listen.get() {
            _ if self.join.is_empty() => return Ok(()),
            _ if !matches!(self.joined().len(), 3 | 5) => "must name three nodes or five, this one among them",
            None => "takes --peer-listen, with the address of this node",
            Some(address) if self.peer_listen.is_resolved() && !address.ip().is_loopback() && !has_secret => {
                "takes --join-secret-file, with the same secret on all nodes: else anybody could be one of them"
            }
            Some(_) => return Ok(()),
        };
        Err(format!("join is `{}`, and {why}", self.join))
    }

    /// The engine's own, which would come when the port is taken already.
    fn check_bounds(&self) -> Result<(), String> {
        for (name, value) in [("fronts", self.fronts), ("shards", self.shards)] {
            if value > THREADS_MAX {
                return Err(format!("{name} is {value}, and must be at most {THREADS_MAX}"));
            }
        }
        let segment_bytes = self.segment_bytes;
        if segment_bytes < SEGMENT_BYTES_MIN || !segment_bytes.0.is_multiple_of(4096) {
            return Err(format!(
                "segment-bytes is {segment_bytes}, and must be a multiple of 4KiB and at least {SEGMENT_BYTES_MIN}"
            ));
        }
        // What is there rules over the settings.
        let is_new = recorded_shards_count(&self.data).is_none();
        // The default count is chosen to fit the log.
        let shards = self.shards.max(1);
        let needed = SEGMENTS_MIN.saturating_mul(shards.into()).saturating_mul(segment_bytes.0);
        if is_new && self.log_bytes_max.0 > 0 && self.log_bytes_max.0 < needed {
            return Err(format!(
                "log-bytes-max is {}, and must be at least {} for {} with {SEGMENTS_MIN} segments of \
                 {segment_bytes} each: give them more, or ask for fewer shards or smaller segments",
                self.log_bytes_max,
                ByteSize(needed),
                engine::driver::count(shards.into(), "shard")
            ));
        }
        Ok(())
    }

    fn check_tls(&self) -> Result<(), String> {
        let (has_cert, has_key) = (!self.tls_cert.as_os_str().is_empty(), !self.tls_key.as_os_str().is_empty());
        if has_cert != has_key {
            return Err("tls-cert and tls-key belong together: give both, or neither".to_owned());
        }
        if self.tls_self && has_cert {
            return Err("tls-self makes its own certificate: give tls-cert and tls-key, or tls-self".to_owned());
        }
        if !self.tls_client_ca.as_os_str().is_empty() && !self.has_tls() {
            return Err(
                "tls-client-ca asks clients for certificates, which needs TLS: give tls-cert and tls-key".to_owned()
            );
        }
        Ok(())
    }
}

/// Enough for some bodies and reads of the largest size at once.
pub(crate) const FRONT_BYTES_MIN: ByteSize = ByteSize(32 << 20);
/// Fronts, and shards.
const THREADS_MAX: u16 = 256;
/// Of the engine.
const SEGMENT_BYTES_MIN: ByteSize = ByteSize(16 << 20);
/// A log of the engine has no fewer.
const SEGMENTS_MIN: u64 = 4;
/// Smaller ones would be merged again,
const TIER_CHUNK_BYTES_MIN: ByteSize = ByteSize(8 << 20);
/// and larger ones take too long on a slow line.
const TIER_CHUNK_BYTES_MAX: ByteSize = ByteSize(64 << 20);
/// A month: who wants none of it soon has no use for a tier.
const TIER_FLUSH_SECS_MAX: u64 = 30 * 86_400;
/// A leader that was slow to tell its group of what it had stored must have done so by then, or have lost the lead.
const STRAYS_AGE_SECS_MIN: u64 = 300;
