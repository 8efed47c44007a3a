//! The addresses and processes of a temporary server, as it prints them when it is ready.

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use serde::Deserialize;

/// A server that is ready. In a cluster, the addresses are those of the first node, and not of the load balancer.
#[derive(Debug)]
pub(crate) struct Startup {
    pub(crate) address: SocketAddr,
    /// The address of the default Kafka listener, if there is one.
    pub(crate) kafka_address: Option<SocketAddr>,
    /// The process ID of each node.
    pub(crate) pids: Vec<u32>,
    /// The lines that a single server printed before it began to listen: its version, driver, sync method and limits.
    pub(crate) banner: Option<Vec<String>>,
}

impl Startup {
    /// Reads the banner of `millrace serve`, and the supervisor's line with the process ID.
    pub(super) fn of_server(lines: &Receiver<String>) -> anyhow::Result<Self> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut address = None;
        let mut pid = None;
        let mut banner = Vec::new();
        loop {
            let line = next_line(lines, deadline)?;
            if let Some(number) = line.strip_prefix(PID_PREFIX) {
                pid = number.parse().ok();
            } else if let Some(url) = line.strip_prefix("listening on ") {
                address = Some(parse_url(url)?);
            } else if address.is_none() {
                banner.push(line);
            }
            if let (Some(address), Some(pid)) = (address, pid) {
                let kafka_address =
                    banner.iter().find_map(|line| line.strip_prefix("kafka: ")?.split(' ').next()?.parse().ok());
                return Ok(Self { address, kafka_address, pids: vec![pid], banner: Some(banner) });
            }
        }
    }

    /// Reads the output of `millrace cluster dev --json`.
    pub(super) fn of_cluster(lines: &Receiver<String>) -> anyhow::Result<Self> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut text = String::new();
        let cluster: DevCluster = loop {
            let line = next_line(lines, deadline)?;
            if !line.starts_with(PID_PREFIX) {
                text += &line;
            }
            match serde_json::from_str(&text) {
                Err(error) if error.is_eof() => {}
                parsed => break parsed.context("its output is not that of `millrace cluster dev --json`")?,
            }
        };
        let first = cluster.nodes.first().context("it has no nodes")?;
        Ok(Self {
            address: parse_url(&first.endpoint)?,
            kafka_address: Some(first.kafka),
            pids: cluster.nodes.iter().map(|node| node.pid).collect(),
            banner: None,
        })
    }
}

#[derive(Deserialize)]
struct DevCluster {
    nodes: Vec<DevNode>,
}

#[derive(Deserialize)]
struct DevNode {
    endpoint: String,
    kafka: SocketAddr,
    pid: u32,
}

fn next_line(lines: &Receiver<String>, deadline: Instant) -> anyhow::Result<String> {
    lines.recv_timeout(deadline.saturating_duration_since(Instant::now())).map_err(|error| match error {
        RecvTimeoutError::Timeout => anyhow!("it did not listen within {} s", START_TIMEOUT.as_secs()),
        RecvTimeoutError::Disconnected => anyhow!("it exited"),
    })
}

fn parse_url(url: &str) -> anyhow::Result<SocketAddr> {
    let address = url.strip_prefix("http://").and_then(|address| address.parse().ok());
    address.with_context(|| format!("it listens on {url}, but only plain HTTP is supported"))
}

const PID_PREFIX: &str = "pid ";
/// Longer than `cluster dev` waits for its nodes, so that its own error is reported.
const START_TIMEOUT: Duration = Duration::from_secs(100);
