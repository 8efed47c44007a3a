//! A survey of the cluster: the status of every member, fetched from the member itself.

use std::collections::BTreeMap;

use super::seat::{Unheard, hear_from};
use crate::peers::handshake::About;
use crate::peers::membership::{Member, Membership, NodeId};

/// The survey result for one member. `status` is `None` if the member did not respond.
pub(super) struct Seen<'a> {
    pub(super) member: &'a Member,
    pub(super) about: Option<About>,
    /// The certificate error that prevented the request. See [`Unheard::Refused`].
    pub(super) refusal: Option<String>,
}

impl Seen<'_> {
    /// Returns the node's health conditions, or its certificate error.
    pub(super) fn conditions(&self) -> &[String] {
        self.about.as_ref().map_or(self.refusal.as_slice(), |about| &about.conditions)
    }

    /// Returns whether `cluster` is the node's active membership, rather than only recorded.
    pub(super) fn runs_with(&self, cluster: &Membership) -> bool {
        self.about.as_ref().is_some_and(|about| about.cluster.as_ref() == Some(cluster))
    }
}

/// Fetches the status of each node in turn.
pub(super) async fn look_at(nodes: &[Member]) -> Vec<Seen<'_>> {
    let mut seen = Vec::new();
    for member in nodes {
        let (about, refusal) = match hear_from(member).await {
            Ok(about) => (Some(about), None),
            Err(Unheard::Away(_)) => (None, None),
            Err(Unheard::Refused(why)) => (None, Some(why)),
        };
        seen.push(Seen { member, about, refusal });
    }
    seen
}

/// Returns the leader of each group, counting only nodes that report themselves as the leader.
pub(super) fn leaders(seen: &[Seen<'_>], groups_count: u32) -> BTreeMap<u32, NodeId> {
    let claims = |group: u32| {
        seen.iter().filter_map(|node| node.about.as_ref()).find(|about| about.leaders.contains(&(group, about.id)))
    };
    (0..=groups_count).filter_map(|group| Some((group, claims(group)?.id))).collect()
}
