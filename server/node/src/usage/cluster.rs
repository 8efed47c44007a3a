//! Cluster-wide usage queries (scatter-gather).
//!
//! Each node counts only its own clients' requests, so the node that receives a query forwards it to all other nodes
//! and merges their results. They respond with local data only, so queries never loop.
//!
//! A node that is down or does not respond is omitted, and delays the query by at most [`WAIT_MAX`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use api::status::ErrorBody;
use api::{ApiError, Code};
use bytes::Bytes;
use engine::peer_codec::EncodedFrame;
use model::NodeId;
use peers::call::QueryUsage;
use peers::channel::Channel;
use peers::exchange::{call, receive_json, send_json};
use peers::{Peers, frame};
use replication::control::NodeFacts;
use telemetry::task;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::aggregator::LocalUsageClient;
use super::file::{parse_line, write_line};
use super::query::{MeterQuery, POINTS_MAX, UsageSeries, too_many_points_error};

/// A worker's client for usage queries over all nodes. On a single node it only wraps the [`LocalUsageClient`].
pub struct ClusterUsageClient {
    local: LocalUsageClient,
    remote: Option<RemoteNodes>,
}

struct RemoteNodes {
    peers: Peers,
    /// Limits concurrent queries, because results can be large.
    permits: Semaphore,
    /// Nodes that timed out, and the time until which they are skipped.
    backoff_until: RefCell<BTreeMap<NodeId, Instant>>,
    /// Time of the last log line about a missing node.
    last_logged: Cell<Option<Instant>>,
}

/// Nodes without a result: `None` if there was no response yet, otherwise the error.
type MissingNodes = BTreeMap<NodeId, Option<io::Error>>;

impl ClusterUsageClient {
    /// Creates a client that queries `local`, and the other nodes if there are `peers`.
    #[must_use]
    pub fn new(local: LocalUsageClient, peers: Option<Peers>) -> Self {
        let remote = |peers| RemoteNodes {
            peers,
            permits: Semaphore::new(CONCURRENT_QUERIES_MAX),
            backoff_until: RefCell::default(),
            last_logged: Cell::default(),
        };
        Self { local, remote: peers.map(remote) }
    }

    /// Returns the client for this node alone.
    #[must_use]
    pub const fn local(&self) -> &LocalUsageClient {
        &self.local
    }

    /// Runs a usage query on all nodes and merges the results.
    ///
    /// # Errors
    /// The errors of [`LocalUsageClient::run_query`] on this node. Other nodes that fail are omitted.
    pub async fn run_query(&self, query: MeterQuery) -> Result<UsageSeries, ApiError> {
        let Some(remote) = &self.remote else { return self.local.run_query(query).await };
        let _permit = remote.permits.acquire().await;
        let (mut tasks, mut missing) = remote.scatter(&query);
        let mut series = self.local.run_query(query.clone()).await?;
        // Start the timeout only now, because the other nodes have as much data to scan as this one.
        let until = Instant::now() + WAIT_MAX;
        while let Ok(Some(joined)) = timeout_at(until, tasks.join_next()).await {
            match joined {
                Ok((node, Ok(partial_result))) => {
                    merge_partial(&mut series, &query, &partial_result).await?;
                    missing.remove(&node);
                }
                Ok((node, Err(error))) => drop(missing.insert(node, Some(error))),
                Err(panicked) => tracing::error!(error = %panicked, "usage query task for another node panicked"),
            }
        }
        remote.record_missing(missing);
        Ok(series)
    }
}

impl RemoteNodes {
    /// Sends the query to all other nodes concurrently. Returns the tasks and the queried nodes. Dropping the set
    /// cancels the tasks.
    fn scatter(&self, query: &MeterQuery) -> (JoinSet<(NodeId, io::Result<Bytes>)>, MissingNodes) {
        let now = Instant::now();
        self.backoff_until.borrow_mut().retain(|_, until| *until > now);
        let mut tasks = JoinSet::new();
        let mut missing = MissingNodes::new();
        for node in self.peers.map().nodes() {
            let id = node.facts.id;
            if id != self.peers.me && !node.is_down() && !self.backoff_until.borrow().contains_key(&id) {
                missing.insert(id, None);
                let peers = self.peers.clone();
                let node = node.facts.clone();
                let query = query.clone();
                task::spawn_in(&mut tasks, "usage query", async move { (id, query_node(&peers, &node, &query).await) });
            }
        }
        (tasks, missing)
    }

    /// Logs the omitted nodes, and backs off from those that timed out.
    fn record_missing(&self, missing: MissingNodes) {
        let now = Instant::now();
        for (node, error) in missing {
            if error.is_none() {
                self.backoff_until.borrow_mut().insert(node, now + TIMEOUT_BACKOFF);
            }
            if self.last_logged.get().is_none_or(|last_logged| now > last_logged + LOG_INTERVAL) {
                self.last_logged.set(Some(now));
                let reason = error.map_or_else(|| "timed out".to_owned(), |error| error.to_string());
                let node = self.peers.map().node_name(node);
                tracing::warn!(%node, error = %reason, "usage query to another node failed; the result omits its counts");
            }
        }
    }
}

/// Queries another node and returns its result as usage file lines.
async fn query_node(peers: &Peers, node: &NodeFacts, query: &MeterQuery) -> io::Result<Bytes> {
    let mut stream = peers.connect_to(node).await?;
    call(&mut stream, QueryUsage {}).await??;
    send_json(&mut stream, query).await?;
    frame::read(&mut stream, RESULT_BYTES_MAX).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Serves a usage query from another, authenticated node with this node's counts.
///
/// # Errors
/// Fails if the query is invalid or unknown to this version, the usage files cannot be read, or the connection fails.
pub async fn serve_peer_query(local: &LocalUsageClient, stream: &mut Channel) -> io::Result<()> {
    let query: MeterQuery = receive_json(stream).await?;
    let head = match local.run_query(query.clone()).await {
        Ok(series) => encode_lines(&series, &query).await.into_bytes(),
        Err(ApiError { body: ErrorBody::Coded(Code::Invalid, _), .. }) => TOO_LONG.to_vec(),
        Err(error) => return Err(io::Error::other(format!("the local usage query failed: {:?}", error.body))),
    };
    frame::write(stream, &EncodedFrame { head, payload: Vec::new() }).await?;
    stream.flush().await
}

/// Encodes a result in the usage file format. Each point is keyed by its first minute.
async fn encode_lines(series: &UsageSeries, query: &MeterQuery) -> String {
    let mut lines = String::new();
    for (index, (key, value)) in series.entries(query).enumerate() {
        write_line(&mut lines, &key, value);
        yield_periodically(index).await;
    }
    lines
}

async fn merge_partial(series: &mut UsageSeries, query: &MeterQuery, partial_result: &[u8]) -> Result<(), ApiError> {
    if partial_result == TOO_LONG {
        return Err(too_many_points_error());
    }
    for (index, line) in partial_result.split_inclusive(|byte| *byte == b'\n').enumerate() {
        if let Some((key, value)) = parse_line(line).filter(|(key, _)| query.minutes().contains(&key.0)) {
            series.add(query, &key, value)?;
        }
        yield_periodically(index).await;
    }
    Ok(())
}

/// Yields periodically, because a shard may run on the same thread.
async fn yield_periodically(index: usize) {
    if index % LINES_PER_YIELD == LINES_PER_YIELD - 1 {
        tokio::task::yield_now().await;
    }
}

/// Time to wait for other nodes after the local query has finished.
const WAIT_MAX: Duration = Duration::from_millis(1500);
/// Time for which a node is skipped after a timeout. Otherwise every query would wait for it.
const TIMEOUT_BACKOFF: Duration = Duration::from_secs(5);
/// Minimum interval between log lines about missing nodes.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum concurrent cluster-wide queries per worker; further queries wait. A result has at most 20 MB, and usually a
/// few KB.
const CONCURRENT_QUERIES_MAX: usize = 2;
/// The response of a node whose own result already has too many points.
const TOO_LONG: &[u8] = b"too long\n";
/// Lines processed between yields, about 0.1 ms of work.
const LINES_PER_YIELD: usize = 1000;
/// Maximum size of one node's result. No line is longer than 128 bytes.
const RESULT_BYTES_MAX: usize = POINTS_MAX * 128;

#[cfg(test)]
mod tests {
    use model::BasinName;

    use super::*;
    use crate::usage::Meter;
    use crate::usage::meter::{MeterScope, UsageKey};
    use crate::usage::query::MeterSelection;

    fn new_query(scope: Option<MeterScope>, wanted: MeterSelection) -> MeterQuery {
        // Two hours, starting one minute after the hour.
        MeterQuery { scope, selection: wanted, start_s: 3660, end_s: 10_860, step_s: 3600.try_into().expect("some") }
    }

    fn basin(name: &str) -> MeterScope {
        MeterScope::Basin(BasinName::try_from(name).expect("a name"))
    }

    fn series(query: &MeterQuery, numbers: &[(UsageKey, u64)]) -> UsageSeries {
        let mut series = UsageSeries::default();
        numbers.iter().for_each(|(key, value)| series.add(query, key, *value).expect("few"));
        series
    }

    /// Returns the merged result as each of the nodes would compute it.
    async fn merged_results(query: &MeterQuery, nodes: &[&[(UsageKey, u64)]]) -> Vec<UsageSeries> {
        let mut results = Vec::new();
        for queried in 0..nodes.len() {
            let mut result = series(query, nodes[queried]);
            for (_, other) in nodes.iter().enumerate().filter(|(index, _)| *index != queried) {
                let partial_result = encode_lines(&series(query, other), query).await;
                merge_partial(&mut result, query, partial_result.as_bytes()).await.expect("few");
            }
            results.push(result);
        }
        results
    }

    #[tokio::test]
    async fn counters_are_summed_and_storage_counts_once() {
        let scope = basin("basin-one");
        let entry = |minute, meter, n| ((minute, scope.clone(), meter), n);
        let query = new_query(Some(scope.clone()), MeterSelection::Meters(vec![Meter::READ_UNARY, Meter::STORED]));
        let nodes: [&[_]; 3] = [
            &[entry(61, Meter::READ_UNARY, 1), entry(130, Meter::READ_UNARY, 10), entry(61, Meter::STORED, 500)],
            &[entry(62, Meter::READ_UNARY, 100), entry(61, Meter::STORED, 500), entry(120, Meter::STORED, 700)],
            &[entry(61, Meter::STORED, 499)],
        ];
        for result in merged_results(&query, &nodes).await {
            assert_eq!(result.points(Meter::READ_UNARY), [(3600, 101), (7200, 10)]);
            assert_eq!(result.points(Meter::STORED), [(3600, 500), (7200, 700)]);
        }
    }

    #[tokio::test]
    async fn queries_and_results_are_those_of_protocol_13() {
        let of_basins = r#"{"scope":null,"selection":"Basins","start_s":0,"end_s":9000,"step_s":60}"#;
        let of_reads =
            r#"{"scope":"-","selection":{"Meters":["read-ops.unary"]},"start_s":0,"end_s":9000,"step_s":60}"#;
        let decode = |text| serde_json::from_str::<MeterQuery>(text).expect("valid");
        for recorded in [of_basins, of_reads] {
            assert_eq!(serde_json::to_string(&decode(recorded)).expect("valid"), recorded);
        }
        let query = decode(of_reads);
        let result = series(&query, &[((70, MeterScope::Account, Meter::READ_UNARY), 5)]);
        assert_eq!(encode_lines(&result, &query).await, "70\t-\tread-ops.unary\t5\t.\n");
        assert_eq!(TOO_LONG, b"too long\n");
    }

    #[tokio::test]
    async fn active_basins_are_those_of_any_node() {
        let query = new_query(None, MeterSelection::Basins);
        let entry = |name| ((70, basin(name), Meter::READ_BYTES), 5);
        let nodes: [&[_]; 3] =
            [&[entry("basin-one"), entry("basin-two")], &[], &[entry("basin-two"), entry("basin-three")]];
        for result in merged_results(&query, &nodes).await {
            let names: Vec<_> = result.into_basins().iter().map(ToString::to_string).collect();
            assert_eq!(names, ["basin-one", "basin-three", "basin-two"]);
        }
    }

    #[tokio::test]
    async fn invalid_lines_are_ignored_and_oversized_results_are_rejected() {
        let query = new_query(Some(MeterScope::Account), MeterSelection::Meters(vec![Meter::READ_UNARY]));
        let mut result = UsageSeries::default();
        let partial_result = b"70\t-\tread-ops.unary\t18446744073709551615\t.\n70\t-\tread-ops.unary\t1\t.\n\
            4294967295\t-\tread-ops.unary\t1\t.\n70\t-\tof-later\t1\t.\n\xff\n70\t-\tread-ops.unary\t1";
        merge_partial(&mut result, &query, partial_result).await.expect("few");
        assert_eq!(result.points(Meter::READ_UNARY), [(3600, u64::MAX)]);
        assert!(merge_partial(&mut result, &query, TOO_LONG).await.is_err());
        assert!(
            serde_json::from_str::<MeterQuery>(r#"{"scope":"-","wanted":"Basins","start_s":0,"end_s":1,"step_s":0}"#)
                .is_err()
        );
    }
}
