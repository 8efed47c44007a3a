//! `millrace cluster replace`: replaces a permanently lost node while the cluster keeps serving.
//!
//! 1. All surviving nodes record the new membership and fence the lost node. Only then may its earlier votes and
//!    acknowledgements be overruled.
//! 2. The new node joins.
//! 3. The surviving nodes do a rolling restart to activate the membership.
//!
//! The new node is non-voting until it has caught up (`replication::Replica::is_non_voting`). The command is idempotent, and
//! a rerun resumes an interrupted change.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use commands::progress;
use peers::channel;
use peers::feature_level::require_feature_support;
use peers::handshake::{HandshakeRequest, HandshakeResponse, NodeStatus, receive_handshake, send_handshake};
use peers::identity::Identity;
use peers::membership::{Member, Membership, NodeId};

use crate::configurations::{latest_membership, recording_order};
use crate::node_address::{
    NodeAddress, StatusError, fetch_groups_count, fetch_member_status, is_up, join, verify_join_target,
};
use crate::tier_check::require_same_tier;

/// Replaces the node `lost`. `data` is the data directory of a surviving node, whose key authenticates the command.
///
/// # Errors
///
/// A message for the operator, if the change is not safe or a node does not take part.
pub async fn replace(data: &Path, lost: &str, also_lost: &[String], target: &NodeAddress) -> anyhow::Result<String> {
    let (me, local) = load_member(data)?;
    let current = latest_membership(local, &me).await;
    let other_lost = resolve_also_lost(&current, lost, also_lost).await?;
    let successor = verify_join_target(target).await?;
    let next = membership_after_replacement(&current, lost, &successor, target).await?;
    let is_survivor = |node: &&Member| node.id != successor.id && !other_lost.contains(&node.id);
    let others: Vec<&Member> = next.nodes.iter().filter(is_survivor).collect();
    if next != current {
        complete_interrupted_change(others.iter().copied(), &me, &current).await?;
    }
    for node in &others {
        let status = fetch_status_with_retry(node).await.map_err(unavailable_node_error)?;
        require_same_tier([&status, &successor])?;
        require_feature_support([&status, &successor])?;
        if status.non_voting_count > 0 && next.has_vote(node) && successor.cluster.is_none() {
            bail!(
                "node {} is still catching up and is non-voting, so another new node would leave no quorum. Run \
                 this command again once `millrace cluster status` shows that it has caught up",
                node.id
            );
        }
    }
    record_membership(others.iter().copied(), &me, &next).await?;
    if successor.cluster.is_none() {
        join(target, &successor, &next, 0, fetch_groups_count(others.iter().copied()).await?).await?;
    }
    for node in &others {
        restart_and_await_leaders(node, &me, &next).await?;
    }
    let (id, address) = (successor.id, &target.address);
    let is_learner = next.member(id.into()).is_some_and(|node| node.is_learner);
    let learner_note = if is_learner {
        ". Like the node that it replaces, it is a learner: run `millrace cluster add` to promote it"
    } else {
        ""
    };
    let other_lost_note = match &other_lost[..] {
        [] => String::new(),
        other_lost => format!(
            ". Next, replace {}. Until then the cluster cannot tolerate another failure. Never restart any of \
             the lost nodes",
            other_lost.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" and ")
        ),
    };
    Ok(format!(
        "node {id} at {address} has replaced the lost node and is catching up. Follow its progress with \
         `millrace cluster status {address}`{learner_note}{other_lost_note}"
    ))
}

/// Returns the membership in which `successor` replaces `lost`.
async fn membership_after_replacement(
    current: &Membership,
    lost: &str,
    successor: &NodeStatus,
    target: &NodeAddress,
) -> anyhow::Result<Membership> {
    if let Some(member) = current.member(successor.id.into()) {
        if member.address != target.address {
            bail!(
                "node {} is already a cluster member at {}, and its address cannot be changed. Start it at that \
                 address, or replace it with a node that has an empty data directory",
                member.id,
                member.address
            );
        }
        // A node can replace another at the same address, so only its id shows that it was named as the lost one.
        let is_lost_gone = find_member(current, lost).map_or(true, |node| node == member && node.address == lost);
        if current.changes > 0 && is_lost_gone {
            // An earlier run has already recorded this change.
            return Ok(current.clone());
        }
    }
    let lost = find_member(current, lost)?;
    if current.origin.is_some_and(|origin| origin.is_alone && origin.node == lost.id) {
        bail!(
            "node {} has the only complete copy of the data, because it has not promoted any other node yet. \
             Recover it from a backup, or with `millrace restore`",
            lost.id
        );
    }
    if successor.cluster.is_some() || current.member(successor.id.into()).is_some() {
        bail!("node {} already belongs to a cluster. Start the new node with an empty data directory", successor.id);
    }
    if successor.has_data {
        bail!("node {} has data. Start the new node with an empty data directory", successor.id);
    }
    require_down(lost).await?;
    Ok(current.with_replacement(lost.id, target.to_member(successor)))
}

async fn require_down(node: &Member) -> anyhow::Result<()> {
    if is_up(node).await? {
        bail!("node {} is still running. Stop it permanently, and run this command again", node.id);
    }
    Ok(())
}

/// Resolves the nodes that are lost in addition to `lost` and therefore take no part in the change.
///
/// This is safe as long as none of them returns and a majority of the voters survives: every old quorum then intersects
/// every new quorum.
pub(crate) async fn resolve_also_lost(
    current: &Membership,
    lost: &str,
    also_lost: &[String],
) -> anyhow::Result<Vec<NodeId>> {
    let mut other_lost = Vec::new();
    for name in also_lost {
        let node = find_member(current, name)?;
        require_down(node).await?;
        other_lost.push(node.id);
    }
    let is_survivor = |node: &&Member| !other_lost.contains(&node.id) && !matches_name(node, lost);
    let (surviving, all) = (current.voters().filter(is_survivor).count(), current.voters().count());
    if !other_lost.is_empty() && 2 * surviving <= all {
        bail!("only {surviving} of {all} voters would remain, which is not a quorum. Bring one of the lost nodes back");
    }
    Ok(other_lost)
}

fn unavailable_node_error(error: StatusError) -> anyhow::Error {
    let StatusError::Unreachable(reason) = error else { return error.into() };
    anyhow!(
        "all remaining nodes must be up for a membership change: {reason}. If that node is lost, run `millrace \
         cluster replace` or `remove` for it first. If several nodes are lost, list the others with \
         `--also-lost`"
    )
}

/// Completes an interrupted membership change on `nodes`. A new change may start only after that.
pub(crate) async fn complete_interrupted_change<'a>(
    nodes: impl IntoIterator<Item = &'a Member>,
    me: &Identity,
    current: &Membership,
) -> anyhow::Result<()> {
    let nodes: Vec<&Member> = nodes.into_iter().collect();
    let mut behind = Vec::new();
    for node in &nodes {
        if fetch_status_with_retry(node).await.map_err(unavailable_node_error)?.cluster.as_ref() != Some(current) {
            behind.push(*node);
        }
    }
    if behind.is_empty() {
        return Ok(());
    }
    record_membership(nodes, me, current).await?;
    // With a node lost, a group's only electable replica may be on the node that restarts last.
    for node in &behind {
        restart(node, me, current, |_| true).await?;
    }
    for node in behind {
        restart_and_await_leaders(node, me, current).await?;
    }
    Ok(())
}

/// Fetches a node's status, with retries, because an interrupted command may have made the node restart.
async fn fetch_status_with_retry(node: &Member) -> Result<NodeStatus, StatusError> {
    let started = Instant::now();
    loop {
        match fetch_member_status(node).await {
            Err(_) if started.elapsed() <= UNREACHABLE_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Loads the identity and the membership from a data directory. The identity's key authenticates the command.
pub fn load_member(data: &Path) -> anyhow::Result<(Arc<Identity>, Membership)> {
    let membership = Membership::load(data)?.with_context(|| {
        format!(
            "{} is not the data directory of a cluster member. Run this command on a member's machine, and pass \
         that member's --data",
            data.display()
        )
    })?;
    Ok((Identity::load_or_create(data)?, membership))
}

/// Finds a member by its ID or its address.
pub(crate) fn find_member<'a>(cluster: &'a Membership, name: &str) -> anyhow::Result<&'a Member> {
    cluster.nodes.iter().find(|node| matches_name(node, name)).with_context(|| {
        let nodes: Vec<_> = cluster.nodes.iter().map(|node| format!("{} at {}", node.id, node.address)).collect();
        format!("the cluster has no node {name}. Its members are {}", nodes.join(", "))
    })
}

fn matches_name(node: &Member, name: &str) -> bool {
    node.id.to_string() == name || node.address == name
}

/// Sends an administrative request to a node, authenticated as the member `me`.
pub(crate) async fn send_admin_request(node: &Member, me: &Identity, hello: &HandshakeRequest) -> anyhow::Result<()> {
    expect_done(&node.address, exchange(node, me, hello).await)
}

/// Sends an idempotent administrative request, with retries while the node may be restarting.
async fn send_admin_request_with_retry(node: &Member, me: &Identity, hello: &HandshakeRequest) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        match exchange(node, me, hello).await {
            Err(error)
                if error.kind() != io::ErrorKind::PermissionDenied && started.elapsed() <= UNREACHABLE_TIMEOUT =>
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            response => return expect_done(&node.address, response),
        }
    }
}

async fn exchange(
    Member { address, key, .. }: &Member,
    me: &Identity,
    hello: &HandshakeRequest,
) -> io::Result<HandshakeResponse> {
    let mut stream = channel::open_to(address, *key, Some(me)).await?;
    send_handshake(&mut stream, hello).await?;
    receive_handshake(&mut stream).await
}

fn expect_done(address: &str, response: io::Result<HandshakeResponse>) -> anyhow::Result<()> {
    match response {
        Ok(HandshakeResponse::Done) => Ok(()),
        Ok(HandshakeResponse::Rejected { reason }) => {
            Err(anyhow!("the node at {address} rejected the request: {reason}"))
        }
        Ok(
            HandshakeResponse::Node(_)
            | HandshakeResponse::Joined
            | HandshakeResponse::Connected { .. }
            | HandshakeResponse::StaleDirectory { .. },
        ) => Err(anyhow!("the node at {address} sent an unexpected response")),
        Err(error) => Err(anyhow!("no response from {address}: {error}. Run this command again")),
    }
}

/// Records the membership `next` on all `nodes`. Each node activates it at its next start.
pub(crate) async fn record_membership<'a>(
    nodes: impl IntoIterator<Item = &'a Member>,
    me: &Identity,
    next: &Membership,
) -> anyhow::Result<()> {
    let _progress = progress::spinner("recording the new membership");
    let nodes: Vec<&Member> = nodes.into_iter().collect();
    let mut responses = Vec::new();
    for node in &nodes {
        responses.push(fetch_status_with_retry(node).await.map_err(unavailable_node_error)?);
    }
    for node in recording_order(&nodes, &responses, next).await? {
        send_admin_request_with_retry(&node, me, &HandshakeRequest::RecordMembership { membership: next.clone() })
            .await?;
    }
    Ok(())
}

/// Restarts a node if necessary, and waits until `next` is active there and all groups have leaders.
pub(crate) async fn restart_and_await_leaders(node: &Member, me: &Identity, next: &Membership) -> anyhow::Result<()> {
    restart(node, me, next, |status| status.leaders.len() == status.groups_count as usize + 1).await
}

/// Restarts a node unless `next` is active there, and waits until `next` is active and the node `is_ready`.
async fn restart(
    node: &Member,
    me: &Identity,
    next: &Membership,
    is_ready: fn(&NodeStatus) -> bool,
) -> anyhow::Result<()> {
    let _progress = progress::spinner(&format!("restarting node {} at {}", node.id, node.address));
    let is_active = |status: &NodeStatus| status.cluster.as_ref() == Some(next);
    if !is_active(&fetch_status_with_retry(node).await?) {
        send_admin_request_with_retry(node, me, &HandshakeRequest::Restart).await?;
    }
    let started = Instant::now();
    while !fetch_member_status(node).await.is_ok_and(|status| is_active(&status) && is_ready(&status)) {
        if started.elapsed() > RESTART_TIMEOUT {
            bail!(
                "node {} at {} did not come back after the requested restart. Check its log, start it, and run \
                 this command again",
                node.id,
                node.address
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Long enough for a node to replay its log.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which requests to an unreachable node are retried, because it may be restarting.
pub(crate) const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
