//! The values and the validation of the Kafka listener's settings.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use anyhow::{Context as _, anyhow, bail};
use commands::duration::Period;
use coordinators::consumer_groups::GroupConfig;
use coordinators::consumer_groups::limits::SESSION_TIMEOUT_MS_MAX;
use coordinators::transactions::TransactionConfig;
use model::{BasinName, Feature, FeatureLevel};
use registry::PARTITIONS_MAX;
use serde::Deserialize;

use super::Settings;
use super::bounds::{check_at_least, check_within};

/// The address at which Kafka clients reach a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdvertisedAddress {
    /// A host name, or an IP address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

/// The value of `kafka-advertise`. `None` stands for the listen address, and port 0 for the listen port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct KafkaAdvertise(pub(crate) Option<AdvertisedAddress>);

/// The value of `kafka-basin`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct KafkaBasin(pub BasinName);

impl Settings {
    /// Returns the part of `kafka-state-bytes-max` for stored state. The rest is for the members of consumer groups.
    pub fn kafka_rows_bytes_max(&self) -> usize {
        self.kafka_state_bytes_max.as_usize() / 4 * 3
    }

    /// Returns the settings of the consumer groups of the whole node.
    pub fn consumer_groups(&self) -> GroupConfig {
        GroupConfig {
            can_evict: false,
            keeps_unused_offsets: self.kafka_offsets_retention == Period::ZERO,
            initial_rebalance_delay_ms: self.kafka_initial_rebalance_delay.as_millis(),
            session_timeout_ms_min: self.kafka_session_timeout_min.as_millis_u32(),
            consumer_session_timeout_ms: self.kafka_consumer_session_timeout.as_millis_u32(),
            consumer_heartbeat_interval_ms: self.kafka_consumer_heartbeat_interval.as_millis_u32(),
            offsets_retention_ms: self.kafka_offsets_retention_min().as_millis(),
            members_bytes_max: self.kafka_state_bytes_max.as_usize() - self.kafka_rows_bytes_max(),
        }
    }

    /// Returns the value of `kafka-offsets-retention` that the nodes compare. Before the finalization, `auto` has the
    /// meaning and the spelling of version 0.8.0.
    pub(super) fn kafka_offsets_retention_at(&self, level: FeatureLevel) -> String {
        if self.kafka_offsets_retention == Period::ZERO && level.enables(Feature::RetentionForEver) {
            return "auto".to_owned();
        }
        self.kafka_offsets_retention_min().to_string()
    }

    /// Returns the time for which the offsets of an idle consumer group are certain to stay.
    fn kafka_offsets_retention_min(&self) -> Period {
        let default = Period::from_millis(GroupConfig::DEFAULT.offsets_retention_ms);
        self.kafka_offsets_retention.nonzero().map_or(default, Period)
    }

    /// Returns the settings of the transaction coordinators.
    pub fn transactions(&self) -> TransactionConfig {
        TransactionConfig {
            timeout_ms_max: self.kafka_transaction_timeout_max.as_millis_u32(),
            id_expiration_ms: self.kafka_transactional_id_retention.as_millis(),
        }
    }

    fn check_transactions(&self) -> anyhow::Result<()> {
        let timeouts = MILLISECOND..=Period::from_millis(u32::MAX.into());
        check_within("kafka-transaction-timeout-max", self.kafka_transaction_timeout_max, timeouts)?;
        check_at_least("kafka-transactional-id-retention", self.kafka_transactional_id_retention, SECOND)
    }

    fn check_consumer_groups(&self) -> anyhow::Result<()> {
        let timeouts = MILLISECOND..=Period::from_millis(SESSION_TIMEOUT_MS_MAX.into());
        let interval = self.kafka_consumer_heartbeat_interval;
        let timeout = self.kafka_consumer_session_timeout;
        check_within("kafka-session-timeout-min", self.kafka_session_timeout_min, timeouts.clone())?;
        check_within("kafka-consumer-session-timeout", timeout, timeouts)?;
        if !(1..timeout.as_millis()).contains(&interval.as_millis()) {
            bail!(
                "kafka-consumer-heartbeat-interval is {interval}, but must be at least {MILLISECOND} and less than \
                 kafka-consumer-session-timeout ({timeout})"
            );
        }
        if self.kafka_lag_interval != Period::ZERO {
            check_at_least("kafka-lag-interval", self.kafka_lag_interval, SECOND)?;
        }
        check_at_least("kafka-offsets-retention", self.kafka_offsets_retention_min(), SECOND)
    }

    pub(super) fn check_kafka(&self) -> anyhow::Result<()> {
        if !(1..=PARTITIONS_MAX).contains(&self.kafka_default_partitions) {
            bail!(
                "kafka-default-partitions is {}, but must be from 1 to {PARTITIONS_MAX}",
                self.kafka_default_partitions
            );
        }
        self.check_consumer_groups()?;
        self.check_transactions()?;
        match (self.kafka_listen.get(), &self.kafka_advertise.0) {
            (None, Some(advertised)) => bail!("kafka-advertise is `{advertised}`, but requires --kafka-listen"),
            (Some(address), None) if address.ip().is_unspecified() => bail!(
                "kafka-listen is `{address}`, which clients cannot connect to. Set --kafka-advertise to the \
                 HOST:PORT at which they reach this node"
            ),
            (None, None) | (Some(_), _) => self.check_kafka_listeners(),
        }
    }
}

impl KafkaAdvertise {
    /// Returns the address to advertise for a listener that is bound to `bound`.
    pub fn resolve(&self, bound: SocketAddr) -> AdvertisedAddress {
        let AdvertisedAddress { host, port } =
            self.0.clone().unwrap_or_else(|| AdvertisedAddress { host: bound.ip().to_string(), port: 0 });
        AdvertisedAddress { host, port: if port == 0 { bound.port() } else { port } }
    }
}

impl fmt::Display for AdvertisedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl FromStr for KafkaAdvertise {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let usage = "expected HOST:PORT, without a prefix such as PLAINTEXT:// and with an IPv6 address in brackets";
        let (host, port) = text.trim().rsplit_once(':').context(usage)?;
        let is_name = (1..=HOST_BYTES_MAX).contains(&host.len())
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(address) if address.parse::<Ipv6Addr>().is_ok() => address,
            None if is_name => host,
            Some(_) | None => bail!(usage),
        };
        if host.parse().is_ok_and(|address: IpAddr| address.is_unspecified()) {
            bail!("clients cannot connect to {host}; use an address or a name of this node");
        }
        Ok(Self(Some(AdvertisedAddress { host: host.to_owned(), port: port.parse().ok().context(usage)? })))
    }
}

impl TryFrom<String> for KafkaAdvertise {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        text.parse()
    }
}

impl Default for KafkaBasin {
    fn default() -> Self {
        "kafka-topics".parse().expect("a valid basin name")
    }
}

impl FromStr for KafkaBasin {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        BasinName::try_from(text.trim()).map(Self).map_err(|invalid| anyhow!(invalid.0))
    }
}

impl TryFrom<String> for KafkaBasin {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        text.parse()
    }
}

const MILLISECOND: Period = Period::from_millis(1);
const SECOND: Period = Period::from_secs(1);
/// Maximum length of a DNS name.
const HOST_BYTES_MAX: usize = 253;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_of_the_offsets_retention_changes_at_finalization() {
        let explicit = Settings { kafka_offsets_retention: Period::from_days(7), ..Settings::default() };
        for (settings, expected, keeps) in
            [(Settings::default(), ["7d", "auto"], true), (explicit, ["7d", "7d"], false)]
        {
            let levels = [FeatureLevel::PREVIOUS, FeatureLevel::LATEST];
            assert_eq!(levels.map(|level| settings.shared_values(level)["kafka-offsets-retention"].clone()), expected);
            assert_eq!(settings.consumer_groups().keeps_unused_offsets, keeps);
        }
    }

    #[test]
    fn advertised_address_defaults_to_the_bound_one() {
        let bound = SocketAddr::from(([10, 0, 0, 1], 9092));
        assert_eq!(KafkaAdvertise::default().resolve(bound).to_string(), "10.0.0.1:9092");
        for (text, expected) in [("a.example:1", "a.example:1"), ("a:0", "a:9092"), ("[::1]:2", "[::1]:2")] {
            assert_eq!(text.parse::<KafkaAdvertise>().unwrap().resolve(bound).to_string(), expected);
        }
        for text in ["a", ":1", "::1:2", "0.0.0.0:1", "[::]:1", "PLAINTEXT://a:1", "a:65536"] {
            assert!(text.parse::<KafkaAdvertise>().is_err(), "{text}");
        }
    }
}
