//! The address and credentials of a Kafka cluster, its metadata, and the creation and deletion of topics.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::connection::Connection;
use super::wire::{Api, BrokerError, Request, Response};
use crate::transport::Endpoint;

/// The credentials for SASL PLAIN.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) user: String,
    pub(crate) password: String,
}

/// Omits the password.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

/// A Kafka cluster, or the Kafka listener of Millrace.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    /// The broker to ask for metadata. Its TLS settings apply to all brokers.
    pub(crate) bootstrap: Endpoint,
    pub(crate) login: Option<Login>,
    /// The settings of new topics.
    pub(crate) topic_config: BTreeMap<String, String>,
}

/// The address of a partition's leader, and the number of its replicas.
#[derive(Debug)]
pub(crate) struct Leader {
    host: String,
    port: u16,
    pub(crate) replicas_count: usize,
}

impl Cluster {
    /// Creates a topic with the cluster's default replication factor. The caller must limit the time.
    pub(crate) async fn create_topic(&self, topic: &str, partitions_count: usize) -> Result<()> {
        let mut connection = self.connect_to_bootstrap().await?;
        // A server that has just started lists no broker yet.
        let no_topics = || Request::new(Api::METADATA).array(0).int8(0);
        while decode_brokers(&mut connection.call(no_topics()).await?)?.is_empty() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let request = Request::new(Api::CREATE_TOPICS).array(1).string(topic).int32(partitions_count.try_into()?);
        let replication_factor = -1;
        let assignments_count = 0;
        let validate_only = 0;
        // The records expire after a day, in case the benchmark is killed before it deletes the topic.
        let mut config = BTreeMap::from([("retention.ms", "86400000")]);
        config.extend(self.topic_config.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        let mut request = request.int16(replication_factor).array(assignments_count).array(config.len());
        for (name, value) in config {
            request = request.string(name).string(value);
        }
        let response = connection.call(request.int32(REQUEST_TIMEOUT_MS).int8(validate_only)).await?;
        skip_to_error_code(response)?.error_code_and_message()
    }

    pub(crate) async fn delete_topic(&self, topic: &str) -> Result<()> {
        let request = Request::new(Api::DELETE_TOPICS).array(1).string(topic).int32(REQUEST_TIMEOUT_MS);
        skip_to_error_code(self.connect_to_bootstrap().await?.call(request).await?)?.error_code()
    }

    /// Waits until a partition has a leader.
    pub(crate) async fn find_leader(&self, topic: &str, partition: i32) -> Result<Leader> {
        let mut connection = self.connect_to_bootstrap().await?;
        let started_at = Instant::now();
        loop {
            let allow_creation = 0;
            let request = Request::new(Api::METADATA).array(1).string(topic).int8(allow_creation);
            match decode_leader(connection.call(request).await?, partition) {
                Ok(Some(leader)) => return Ok(leader),
                Err(error) if !BrokerError::is_leader_change(&error) => return Err(error),
                Ok(None) | Err(_) => ensure!(started_at.elapsed() < RETRY_TIME_MAX, "a partition has no leader"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    pub(super) async fn connect_to_leader(&self, topic: &str, partition: i32) -> Result<Connection> {
        let leader = self.find_leader(topic, partition).await?;
        self.connect(&leader.host, leader.port).await
    }

    async fn connect_to_bootstrap(&self) -> Result<Connection> {
        let (host, _port) = self.bootstrap.authority.rsplit_once(':').context("the address has no port")?;
        self.connect(host.trim_matches(['[', ']']), self.bootstrap.address().port()).await
    }

    async fn connect(&self, host: &str, port: u16) -> Result<Connection> {
        let mut connection = Connection::open(&self.bootstrap, host, port).await?;
        if let Some(Login { user, password }) = &self.login {
            connection.log_in(user, password).await.context("cannot authenticate with SASL PLAIN")?;
        }
        Ok(connection)
    }
}

/// Skips to the error code of the only topic of a CreateTopics or DeleteTopics response.
fn skip_to_error_code(mut response: Response) -> Result<Response> {
    let _throttle_ms = response.int32()?;
    response.single()?;
    let _topic = response.string()?;
    Ok(response)
}

/// Decodes the start of a Metadata response, and returns the host and port of each broker by ID.
fn decode_brokers(response: &mut Response) -> Result<BTreeMap<i32, (String, i32)>> {
    let _throttle_ms = response.int32()?;
    let mut brokers = BTreeMap::new();
    for _ in 0..response.array()? {
        let id = response.int32()?;
        let host = response.string()?;
        let port = response.int32()?;
        let _rack = response.string()?;
        brokers.insert(id, (host, port));
    }
    Ok(brokers)
}

/// Decodes a Metadata response for one topic.
fn decode_leader(mut response: Response, partition: i32) -> Result<Option<Leader>> {
    let mut brokers = decode_brokers(&mut response)?;
    let _cluster_id = response.string()?;
    let _controller_id = response.int32()?;
    response.single()?;
    response.error_code()?;
    let _topic = response.string()?;
    let _is_internal = response.take(1)?;
    for _ in 0..response.array()? {
        let _error_code = response.int16()?;
        let index = response.int32()?;
        let leader_id = response.int32()?;
        let replicas_count = response.skip_array(4)?;
        let _in_sync_count = response.skip_array(4)?;
        if index == partition
            && let Some((host, port)) = brokers.remove(&leader_id)
        {
            return Ok(Some(Leader { host, port: port.try_into()?, replicas_count }));
        }
    }
    Ok(None)
}

/// The time that a broker may take for a request. It is shorter than the client's own timeouts.
pub(super) const REQUEST_TIMEOUT_MS: i32 = 20_000;
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The time to wait for a leader, or for an acknowledged record.
pub(super) const RETRY_TIME_MAX: Duration = Duration::from_secs(30);
