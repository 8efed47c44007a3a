//! The version, nodes, drives and settings of the server under test, as its root page and its admin API report them.
//!
//! The server removes the secrets from its settings. If it refuses a request, the report warns of the missing part.

use api::admin::{CLUSTER_PATH, ClusterHealth, ClusterNode, ClusterStatus, NodeDrive, NodeSettings, SETTINGS_PATH};
use commands::output::format_count;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{ClientError, Result, admin};
use crate::transport::Endpoint;

/// The facts that the server has reported.
#[derive(Debug, Default)]
pub(crate) struct ServerDescription {
    /// True if the server has responded to a request over HTTP/1.1, whatever the response was.
    pub(crate) has_responded: bool,
    build: Option<Build>,
    status: Option<ClusterStatus>,
    /// The settings of the node at the endpoint.
    settings: Option<NodeSettings>,
    /// For each missing part, a sentence with the reason.
    pub(crate) omissions: Vec<String>,
}

/// The fields of Millrace's root page that describe its build.
#[derive(Debug, Deserialize)]
struct Build {
    version: String,
    commit: String,
    optimised: Option<bool>,
}

impl ServerDescription {
    /// Queries the server.
    pub(crate) async fn fetch(endpoint: &Endpoint) -> Self {
        let (build, status, settings) = tokio::join!(
            admin::get_json(endpoint, "/"),
            fetch_status(endpoint),
            admin::get_json(endpoint, SETTINGS_PATH)
        );
        let omissions = [
            omission(&status, "nodes and drives", "`account-metrics`"),
            omission(&settings, "settings", "`account-metrics` on all basins"),
        ];
        Self {
            has_responded: matches!(build, Ok(_) | Err(ClientError::Status(_) | ClientError::Undecodable(_))),
            build: build.ok(),
            status: status.ok(),
            settings: settings.ok(),
            omissions: omissions.into_iter().flatten().collect(),
        }
    }

    /// Returns the description of a server that only the Kafka protocol reaches.
    pub(crate) fn of_kafka_broker() -> Self {
        let omission = "The report lacks the server's version, nodes, drives and settings, because the Kafka \
                        protocol does not provide them.";
        Self { omissions: vec![omission.to_owned()], ..Self::default() }
    }

    /// Returns whether the server is an optimised build, if it reports that.
    pub(crate) fn is_optimised(&self) -> Option<bool> {
        self.build.as_ref()?.optimised
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.cluster.is_some())
    }

    /// Returns the server's own summary of its health, if it is unhealthy or is moving replicas.
    pub(crate) fn unsettled_summary(&self) -> Option<&str> {
        self.status.as_ref().filter(|status| !is_settled(status)).map(|status| status.summary.as_str())
    }

    /// Returns the number of groups that have held an election since this description was fetched.
    pub(crate) fn groups_with_elections(&self, later: &ClusterStatus) -> usize {
        let earlier = self.status.iter().flat_map(|status| &status.groups);
        let terms = earlier.zip(&later.groups).filter_map(|(earlier, later)| earlier.term.zip(later.term));
        terms.filter(|(earlier, later)| earlier != later).count()
    }

    /// Returns the capacity in bytes of the smallest drive that holds streams. One stream can use nearly all of it.
    pub(crate) fn drive_bytes_min(&self) -> Option<u64> {
        let drives = self.status.as_ref()?.nodes.iter().flat_map(stream_drives);
        drives.map(|drive| drive.disk.capacity_bytes).min()
    }

    /// Returns the version and the size of the server in one line, as far as they are known.
    pub(crate) fn summary(&self) -> Option<String> {
        let Build { version, commit, .. } = self.build.as_ref()?;
        let size = self.status.as_ref().map(|status| {
            let nodes = format_count(status.nodes.len() as u64, "node");
            let drives = format_count(status.nodes.iter().flat_map(stream_drives).count() as u64, "drive");
            format!(", {nodes}, {drives}")
        });
        Some(format!("millrace {version} ({commit}){}", size.unwrap_or_default()))
    }

    /// Returns the description for the report. A missing part is null.
    pub(crate) fn json(&self) -> Value {
        let status = self.status.as_ref();
        json!({
            "summary": self.summary(),
            "version": self.build.as_ref().map(|build| &build.version),
            "commit": self.build.as_ref().map(|build| &build.commit),
            "optimised": self.is_optimised(),
            "health": status.map(|status| &status.summary),
            "groups_count": status.map(|status| status.groups_count),
            "replication_factor": status.and_then(|status| Some(status.placement.as_ref()?.replication_factor)),
            "nodes": status.map(|status| status.nodes.iter().map(node_json).collect::<Value>()),
            "settings": self.settings.as_ref().map(|node| &node.settings),
            "omissions": self.omissions,
        })
    }
}

/// Returns the status of the cluster. A single server reports itself as one node.
pub(crate) async fn fetch_status(endpoint: &Endpoint) -> Result<ClusterStatus> {
    admin::get_json(endpoint, CLUSTER_PATH).await
}

/// Returns true if the cluster is healthy, every node has replicas, and no replica is moving.
pub(crate) fn is_settled(status: &ClusterStatus) -> bool {
    let is_moving = status.placement.as_ref().is_some_and(|plan| !plan.moves.is_empty() || plan.queued_count > 0);
    status.health == ClusterHealth::Healthy && !is_moving && status.nodes.iter().all(|node| !node.replicas.is_empty())
}

/// Returns the drives of a node without its data directory, unless that is the only one.
fn stream_drives(node: &ClusterNode) -> &[NodeDrive] {
    match node.drives.as_deref().unwrap_or_default() {
        [_data_directory, drives @ ..] if !drives.is_empty() => drives,
        drives => drives,
    }
}

fn node_json(node: &ClusterNode) -> Value {
    let drive_json = |drive: &NodeDrive| {
        json!({
            "path": drive.path,
            "state": drive.state,
            "shards_count": drive.shards_count,
            "capacity_bytes": drive.disk.capacity_bytes,
            "used_bytes": drive.disk.used_bytes,
        })
    };
    json!({
        "address": node.address,
        "zone": node.zone,
        "version": node.version,
        "is_up": node.is_up,
        "replicas_count": node.replicas.len(),
        "leaders_count": node.leads.len(),
        "drives": node.drives.as_ref().map(|drives| drives.iter().map(drive_json).collect::<Value>()),
    })
}

/// Explains why the report lacks `part`, if its request has failed.
fn omission<T>(result: &Result<T>, part: &str, permission: &str) -> Option<String> {
    let error = result.as_ref().err()?;
    let is_denied = matches!(error, ClientError::Status(response) if matches!(response.status, 401 | 403));
    let reason = if is_denied { format!("the token needs {permission}") } else { error.to_string() };
    Some(format!("The report lacks the server's {part}: {reason}."))
}
