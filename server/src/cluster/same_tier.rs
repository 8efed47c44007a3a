//! Nodes of a cluster store in one place. What one of them has stored elsewhere the others let go of, and do not find.

use std::rc::Rc;
use std::time::Duration;

use super::PeerDoor;
use super::seen::look_at;
use crate::peers::handshake::About;
use crate::peers::membership::NodeId;
use crate::trouble::Difference;

/// Says so in the log and to whoever asks, as long as another node has another tier; and then this one stores nothing in its own.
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
            tracing::error!("{text}");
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

/// Refuses nodes that are not to be one cluster, since their tiers differ.
///
/// # Errors
/// The text is for the operator.
pub(super) fn have_one_tier<'a>(nodes: impl IntoIterator<Item = &'a About>) -> Result<(), String> {
    difference(nodes.into_iter()).map_or(Ok(()), |found| Err(found.text))
}

/// What nodes have to be told whose tiers are not the same; a node that does not know yet where its own is has none that differs.
pub(super) fn difference<'a>(nodes: impl Iterator<Item = &'a About>) -> Option<Difference> {
    let known: Vec<(NodeId, &str)> = nodes.filter_map(|about| Some((about.id, about.tier.as_deref()?))).collect();
    let differs = |from: &str| known.iter().find(|(_, place)| !place.is_empty() && *place != from);
    let (first, place) = differs("")?;
    if let Some((second, _)) = differs(place) {
        let text = format!(
            "the tiers of nodes {first} and {second} are different places: neither finds what the other stores. Give both the same `--tier`"
        );
        return Some(Difference { text, are_two_places: true });
    }
    let (without, _) = known.iter().find(|(_, place)| place.is_empty())?;
    let text = format!(
        "node {without} has no tier, and others have: its log fills up, and then nobody can append. Give it the same `--tier`"
    );
    Some(Difference { text, are_two_places: false })
}

const LOOK: Duration = Duration::from_secs(30);
/// The pause between comparisons until the bucket is confirmed.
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
                    .is_some_and(|(why, are_two)| why.contains("different places") && are_two)
            );
        }
    }
}
