//! Comparison of the memberships that the nodes have recorded, for the `millrace cluster` commands.
//!
//! An interrupted command leaves the nodes with different memberships, and a node that was down during its removal
//! still lists itself. One node's `cluster.toml` is therefore not enough to decide the next step or report the status.

use anyhow::{Context as _, anyhow, bail};
use peers::handshake::NodeStatus;
use peers::identity::Identity;
use peers::membership::{Member, Membership, NodeId};

use crate::survey::{SurveyedNode, survey_nodes};

/// Returns the step that an interrupted command has recorded on another node, or `local` if there is none.
///
/// A command can therefore be resumed on any node that remains a member.
pub(crate) async fn latest_membership(local: Membership, me: &Identity) -> Membership {
    let surveyed = survey_nodes(&local.nodes).await;
    let includes_me = |next: &Membership| next.nodes.iter().any(|node| node.key == me.fingerprint());
    let mut recorded = surveyed.iter().filter_map(|node| node.status.as_ref()?.recorded());
    recorded.find(|next| local.precedes(next) && includes_me(next)).unwrap_or(&local).clone()
}

/// Returns the nodes that must record `next`, in order, given the `targets` that the command wants to record it on.
///
/// `responses` are the statuses of `targets`. The result may include a node that `next` removes, which counts for the
/// majority.
///
/// # Errors
///
/// A message for the operator, if recording `next` on these nodes is not safe.
pub(crate) async fn recording_order(
    targets: &[&Member],
    responses: &[NodeStatus],
    next: &Membership,
) -> anyhow::Result<Vec<Member>> {
    let mut nodes: Vec<Member> = targets.iter().copied().cloned().collect();
    let mut pending = responses.iter().filter(|status| status.recorded() != Some(next));
    let Some(base) = pending.find_map(|status| status.cluster.as_ref().filter(|base| base.precedes(next))) else {
        // Each node has either recorded the step already or will refuse it.
        return Ok(nodes);
    };
    if base.with_origin_promotion().as_ref() == Some(next) {
        // The origin promotes the first learner only after a quorum has all its data. From then on it is not needed.
        let origin = next.origin.map(|origin| origin.node);
        let is_promoted = |status: &NodeStatus| Some(status.id) != origin && status.recorded() == Some(next);
        return if responses.iter().any(is_promoted) { Ok(nodes) } else { Err(anyhow!(STILL_GROWING)) };
    }
    let is_leaving = |node: &&Member| next.member(node.id.into()).is_none() && !targets.contains(node);
    let leaving: Vec<Member> = base.nodes.iter().filter(is_leaving).cloned().collect();
    let can_record = |status: &NodeStatus| status.recorded().is_some_and(|known| known == base || known == next);
    let leaving = survey_nodes(&leaving).await.into_iter().filter(|node| node.status.as_ref().is_some_and(can_record));
    nodes.extend(leaving.map(|node| node.member.clone()));
    let order = base.configuration().recording_order(|id| nodes.iter().any(|node| node.id.0 == id.0)).context(
        "a membership change must be recorded by a majority of the voters before the change, and too few of them are \
         available: start the missing nodes",
    )?;
    nodes.sort_by_key(|node| order.iter().position(|id| id.0 == node.id.0).unwrap_or(usize::MAX));
    Ok(nodes)
}

/// Adds a condition to each node whose membership differs from `active`, the membership of the node `queried`.
///
/// # Errors
///
/// A message for the operator, if most other nodes report that `queried` was removed or replaced.
pub(crate) fn report_differences(
    surveyed: &mut [SurveyedNode<'_>],
    queried: NodeId,
    active: &Membership,
) -> anyhow::Result<()> {
    let others = surveyed.iter().filter(|node| node.member.id != queried);
    let others = others.filter_map(|node| Some((node.member, node.status.as_ref()?.cluster.as_ref()?)));
    // A single node may have activated a step that a majority never recorded.
    let (excluding, including): (Vec<_>, Vec<_>) =
        others.partition(|(_, theirs)| theirs.changes >= active.changes && theirs.member(queried.into()).is_none());
    if let Some((member, _)) = excluding.first().filter(|_| excluding.len() > including.len()) {
        bail!(
            "node {queried} is no longer a member of cluster {}: it was removed or replaced, and must be stopped. For \
             the status of the cluster, use the address {}",
            active.cluster,
            member.address
        );
    }
    for status in surveyed.iter_mut().filter_map(|node| node.status.as_mut()) {
        let Some(theirs) = &status.cluster else { continue };
        let difference = match &status.next_cluster {
            Some(next) => format!("has recorded configuration {} and must restart", next.configuration().id()),
            None if theirs.configuration() != active.configuration() => {
                let (theirs, ours) = (theirs.configuration().id(), active.configuration().id());
                format!("has configuration {theirs}, but node {queried} has {ours}")
            }
            None => continue,
        };
        status.conditions.push(format!("{difference}. If a membership change was interrupted, run its command again"));
    }
    Ok(())
}

const STILL_GROWING: &str = "the original node has not promoted any other node yet. If it is running, wait until \
    `millrace cluster status` reports a healthy cluster, and run this command again. If it is lost, the other nodes \
    may lack acknowledged records: recover it from a backup, or with `millrace restore`";
