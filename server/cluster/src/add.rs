//! `millrace cluster add`: adds waiting nodes by their join codes, for a cluster that has no join secret.

use std::path::Path;

use anyhow::{anyhow, bail};
use commands::progress;
use engine::driver::pluralize;
use peers::handshake::{HandshakeRequest, HandshakeResponse};

use crate::control::ControlClient;
use crate::node_address::{Candidate, NodeAddress};
use crate::outcome::Outcome;

/// Adds nodes, and returns once they have joined. `data` is the data directory of a member.
///
/// The controller moves replicas to the new nodes afterwards. A rerun skips the nodes that have joined.
///
/// # Errors
///
/// A message for the operator, if a node cannot join.
pub async fn add(data: &Path, targets: &[NodeAddress]) -> anyhow::Result<Outcome> {
    let mut client = ControlClient::connect(data).await?;
    for target in targets {
        let node = Candidate::verify(target).await?;
        let address = &target.address;
        let id = node.status.id;
        if node.status.cluster.as_ref().is_some_and(|it| it.cluster == client.cluster_id())
            && client.map().node(id).is_some()
        {
            continue;
        }
        if node.status.cluster.is_some() {
            bail!(
                "node {id} at {address} has data or belongs to another cluster. Start it with an empty data directory"
            );
        }
        let _progress = progress::spinner(&format!("admitting node {id} at {address}"));
        let request =
            HandshakeRequest::Admit { address: address.clone(), key: node.status.key, proof: None, code: None };
        let response =
            client.exchange_with_any(&request).await.map_err(|error| anyhow!("cannot add node {id}: {error}"))?;
        let HandshakeResponse::Admitted { map: Some(map) } = response else { return Err(response.into_error().into()) };
        node.join(client.initial_cluster(), Some(&map), map.groups_count()).await?;
        client.merge_map(&map);
    }
    let cluster = client.cluster_id();
    let count = pluralize(client.map().nodes().len() as u64, "node");
    let text = format!("cluster {cluster} has {count}. `millrace cluster status` shows the replicas that are moving");
    Ok(Outcome::new(text, cluster, client.map()))
}
