//! `millrace serve --join`: a waiting node joins the cluster of its seeds, or creates one with them.
//!
//! An emptied node looks like a new one, and must never create a second cluster. The first seed therefore needs
//! positive evidence: there are at least three seeds, every one of them responds and has neither data nor a cluster,
//! and no member of any cluster is looking for an earlier node at their addresses. Anything else is a reason to wait.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use peers::call::Admit;
use peers::cluster_file::ClusterFile;
use peers::initial_cluster::InitialCluster;
use peers::node_status::NodeStatus;

use crate::peer_port::client::request_admission;
use crate::startup::init::{Candidate, found};
use crate::startup::own_address::OwnAddress;
use crate::startup::seeds::{Response, Seeds};
use crate::startup::waiting_node::WaitingNode;

/// The search for a cluster.
pub(crate) struct AutoJoin<'a> {
    seeds: &'a Seeds,
    own_address: &'a OwnAddress,
    replication_factor: u8,
    attempts_count: usize,
    /// The time since which a new cluster could have been created.
    foundable_since: Option<Instant>,
}

impl<'a> AutoJoin<'a> {
    /// Returns `None` unless `--join` is set.
    pub(crate) fn new(seeds: &'a Seeds, own_address: &'a OwnAddress, replication_factor: u8) -> Option<Self> {
        let auto_join = Self { seeds, own_address, replication_factor, attempts_count: 0, foundable_since: None };
        (!seeds.addresses.is_empty()).then_some(auto_join)
    }

    /// Retries until the node has joined. The first seed of a new cluster joins through its own listener instead.
    pub(crate) async fn run(mut self, node: &WaitingNode) -> ClusterFile {
        let mut last_logged = String::new();
        loop {
            let seeds = self.seeds;
            let responses = seeds.fetch_all().await;
            let has_cluster = members(&responses).next().is_some();
            let result = if has_cluster {
                self.join(node, &responses).await.map(Some)
            } else {
                self.found(node, responses).await.map(|()| None)
            };
            match result.map_err(|error| format!("{error:#}")) {
                Ok(Some(file)) => return file,
                Err(reason) if reason != last_logged => {
                    if has_cluster {
                        tracing::warn!(%reason, "cannot join the cluster; retrying");
                    } else {
                        tracing::warn!(%reason, "cluster not formed yet; retrying");
                    }
                    last_logged = reason;
                }
                Ok(None) | Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Joins the cluster that some of the seeds have.
    async fn join(&mut self, node: &WaitingNode, responses: &[Response<'_>]) -> anyhow::Result<ClusterFile> {
        self.attempts_count += 1;
        self.foundable_since = None;
        let me = node.status();
        let (member_address, member, initial_cluster) = choose_member(responses, self.attempts_count)?;
        let mut file = ClusterFile::new(initial_cluster.clone(), None);
        let mut level = member.level();
        // An initial member that has missed the request of the first seed needs no admission.
        if !initial_cluster.has_initial_member(me.id, me.key) {
            let listed = responses.iter().find(|(_, status)| status.as_ref().is_ok_and(|status| status.id == me.id));
            let address = match listed.filter(|_| self.own_address.configured.is_none()) {
                Some((address, _)) => (*address).to_owned(),
                None => self.own_address.towards(Some(member_address)).await,
            };
            node.prepare(&file, &address, member.groups_count).await?;
            let request = Admit { address, proof: me.proof };
            let admitted = request_admission(member_address, member.key, Some(&node.identity), request).await;
            let (map, admitted_level) =
                admitted.map_err(|error| anyhow!("the member at {member_address} did not admit this node: {error}"))?;
            file.map = Some(map);
            level = admitted_level;
        }
        node.join(&file, member.groups_count, level).await?;
        Ok(file)
    }

    /// Creates a cluster, if this node is the first seed and has been able to for a while.
    async fn found(&mut self, node: &WaitingNode, responses: Vec<Response<'_>>) -> anyhow::Result<()> {
        let since = self.foundable_since.take().unwrap_or_else(Instant::now);
        let seeds = check_foundable(responses, self.replication_factor)?;
        self.foundable_since = Some(since);
        let is_first = seeds[0].1.id == node.status().id;
        if !is_first && since.elapsed() >= 10 * BOOTSTRAP_DELAY {
            bail!("the first node in --join has not created the cluster. Its log has the reason");
        }
        if is_first && since.elapsed() >= BOOTSTRAP_DELAY {
            let candidate = |(address, status): (&str, NodeStatus)| Candidate { address: address.to_owned(), status };
            let candidates: Vec<_> = seeds.into_iter().map(candidate).collect();
            found(&candidates, self.replication_factor, &node.identity, self.seeds.secret.as_ref()).await?;
        }
        Ok(())
    }
}

/// Returns the seeds that belong to a cluster.
fn members<'a>(responses: &'a [Response<'_>]) -> impl Iterator<Item = (&'a str, &'a NodeStatus, &'a InitialCluster)> {
    responses.iter().filter_map(|(address, status)| {
        let status = status.as_ref().ok()?;
        Some((*address, status, status.cluster.as_ref()?))
    })
}

/// Returns the member to contact. Each attempt takes the next one, because a member may be cut off from its cluster.
fn choose_member<'a>(
    responses: &'a [Response<'_>],
    attempt: usize,
) -> anyhow::Result<(&'a str, &'a NodeStatus, &'a InitialCluster)> {
    let members: Vec<_> = members(responses).collect();
    if members.iter().map(|(.., initial_cluster)| initial_cluster.cluster).collect::<BTreeSet<_>>().len() != 1 {
        let clusters: Vec<_> = members.iter().map(|(address, _, it)| format!("{address} in {}", it.cluster)).collect();
        bail!("the nodes in --join belong to different clusters: {}. Correct --join", clusters.join(", "));
    }
    Ok(members[attempt % members.len()])
}

/// Returns the statuses of seeds that have no cluster, if it is certain that they may create one.
fn check_foundable(responses: Vec<Response<'_>>, replication_factor: u8) -> anyhow::Result<Vec<(&str, NodeStatus)>> {
    if let Some((address, _)) = responses.iter().find(|(_, status)| status.as_ref().is_ok_and(|it| it.is_origin)) {
        bail!("the node at {address} has data, and creates the cluster. If it does not, its log has the reason");
    }
    let statuses = responses.into_iter().map(|(address, status)| Ok((address, status?)));
    let seeds = statuses.collect::<anyhow::Result<Vec<_>>>()?;
    if seeds.len() < usize::from(replication_factor) {
        bail!(
            "no node in --join has a cluster, and creating one needs at least {replication_factor} addresses. List \
             more nodes"
        );
    }
    if let Some((address, _)) = seeds.iter().find(|(_, status)| status.is_at_member_address) {
        bail!(
            "all nodes in --join are empty, but the members of an existing cluster are looking for a node at \
             {address}. Add one of those members to --join. To start a new cluster, stop them first"
        );
    }
    Ok(seeds)
}

/// The pause between two rounds of requests to the seeds.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time that the members of an existing cluster get to show themselves. They retry a connection twice a second.
const BOOTSTRAP_DELAY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use model::NodeId;
    use peers::identity::Fingerprint;
    use peers::initial_cluster::ClusterId;

    use super::*;

    fn empty() -> NodeStatus {
        NodeStatus::new(NodeId(1), Fingerprint([1; 32]), 8)
    }

    fn member_of(cluster: u128) -> NodeStatus {
        let initial_cluster =
            InitialCluster { cluster: ClusterId(cluster), ..InitialCluster::new(Vec::new(), true).unwrap() };
        NodeStatus { cluster: Some(initial_cluster), ..empty() }
    }

    fn refusal(third: anyhow::Result<NodeStatus>, replication_factor: u8) -> Option<String> {
        let responses = vec![("a", Ok(empty())), ("b", Ok(empty())), ("c", third)];
        check_foundable(responses, replication_factor).err().map(|error| error.to_string())
    }

    #[test]
    fn a_cluster_is_founded_only_if_every_seed_is_known_to_be_new() {
        assert_eq!(refusal(Ok(empty()), 3), None);
        assert_eq!(refusal(Err(anyhow!("unreachable")), 3).unwrap(), "unreachable");
        assert!(refusal(Ok(NodeStatus { is_at_member_address: true, ..empty() }), 3).unwrap().contains("looking for"));
        assert!(refusal(Ok(NodeStatus { is_origin: true, ..empty() }), 3).unwrap().contains("has data"));
        assert!(refusal(Ok(empty()), 5).unwrap().contains("at least 5"));
        assert!(check_foundable(vec![("a", Ok(empty()))], 3).is_err(), "a node that lists only itself may be emptied");
    }

    #[test]
    fn members_are_asked_in_turn_unless_their_clusters_differ() {
        let responses = |other| {
            [("a", Ok(empty())), ("b", Ok(member_of(1))), ("c", Err(anyhow!("down"))), ("d", Ok(member_of(other)))]
        };
        let same = responses(1);
        assert_eq!([0, 1, 2].map(|attempt| choose_member(&same, attempt).unwrap().0), ["b", "d", "b"]);
        assert!(choose_member(&responses(2), 0).unwrap_err().to_string().contains("different clusters"));
    }
}
