//! The check that all nodes of a cluster use the same tier.
//!
//! A node evicts local records once any node has uploaded them. If that node used a different bucket, the records could
//! no longer be read.

use std::rc::Rc;
use std::time::Duration;

use super::PeerDoor;
use super::seen::look_at;
use crate::peers::handshake::About;
use crate::peers::membership::NodeId;
use crate::trouble::Difference;

/// Compares the tiers of all nodes periodically. A mismatch is logged and reported as a health condition, and different
/// buckets stop this node's uploads.
///
/// Also confirms this node's bucket once a majority of the nodes know their tiers and none has a different bucket. Each
/// node publishes its bucket's identity before it compares, so at most one of two connected nodes with different
/// buckets confirms its own.
pub(crate) async fn watch(door: Rc<PeerDoor>) {
    let (nodes, trouble) = (&door.peers.membership.nodes, door.health.tier());
    let (mut pause, mut is_confirmed) = (RETRY_MIN, false);
    loop {
        // A node cannot always connect to its own address.
        let own = door.about();
        let seen = look_at(nodes).await;
        let abouts =
            seen.iter().filter_map(|node| if node.member.id == own.id { Some(&own) } else { node.about.as_ref() });
        let found = difference(abouts.clone());
        if trouble.differs(found.clone())
            && let Some(Difference { text, .. }) = found
        {
            tracing::error!(reason = %text, "tier configuration differs between nodes");
        }
        let has_majority = 2 * abouts.filter(|about| about.tier.is_some()).count() > nodes.len();
        if own.tier.is_some() && has_majority && !trouble.is_elsewhere() {
            trouble.confirm_place();
            is_confirmed = true;
        }
        tokio::time::sleep(if is_confirmed { LOOK } else { pause }).await;
        pause = RETRY_MAX.min(2 * pause);
    }
}

/// Checks that `nodes` use the same tier, which they must do to form a cluster.
///
/// # Errors
///
/// A message for the operator, if the tiers differ.
pub(super) fn have_one_tier<'a>(nodes: impl IntoIterator<Item = &'a About>) -> Result<(), String> {
    difference(nodes.into_iter()).map_or(Ok(()), |found| Err(found.text))
}

/// Returns the first mismatch between the tiers of `nodes`. Ignores nodes that have not identified their bucket yet.
pub(super) fn difference<'a>(nodes: impl Iterator<Item = &'a About>) -> Option<Difference> {
    let known: Vec<(NodeId, &str)> = nodes.filter_map(|about| Some((about.id, about.tier.as_deref()?))).collect();
    let differs = |from: &str| known.iter().find(|(_, place)| !place.is_empty() && *place != from);
    let (first, place) = differs("")?;
    if let Some((second, _)) = differs(place) {
        let text = format!(
            "nodes {first} and {second} use different tier buckets, so neither can read the other's uploads. \
             Set the same `--tier` on both"
        );
        return Some(Difference { text, are_two_places: true });
    }
    let (without, _) = known.iter().find(|(_, place)| place.is_empty())?;
    let text = format!(
        "node {without} has no tier but other nodes do, so its log will fill up and block all appends. Set the \
         same `--tier` on all nodes"
    );
    Some(Difference { text, are_two_places: false })
}

const LOOK: Duration = Duration::from_secs(30);
/// Backoff between comparisons until the bucket is confirmed.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::identity::Fingerprint;

    #[test]
    fn nodes_with_other_tiers_are_named() {
        let key = Fingerprint::of(&b"a certificate".as_slice().into());
        let about = |id, tier: Option<&str>| About { tier: tier.map(str::to_owned), ..About::new(NodeId(id), key, 1) };
        let told = |nodes: &[About]| difference(nodes.iter()).map(|found| (found.text, found.are_two_places));
        assert_eq!(told(&[about(1, Some("a")), about(2, None), about(3, Some("a"))]), None);
        assert!(
            told(&[about(1, Some("a")), about(2, Some("")), about(3, Some("a"))])
                .is_some_and(|(why, are_two)| why.contains("0000000000000002 has no tier") && !are_two)
        );
        for between in [None, Some("")] {
            assert!(
                told(&[about(1, Some("a")), about(2, between), about(3, Some("b"))])
                    .is_some_and(|(why, are_two)| why.contains("different tier buckets") && are_two)
            );
        }
    }
}
