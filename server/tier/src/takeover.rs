//! Changes of a tier's owner that an operator requests: `millrace restore --take-over` and `millrace tier hand-back`.
//!
//! See docs/contributors/design/recovery.md#ownership-and-takeover.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tiering::bucket::Bucket;

use crate::ownership::lease;

/// Makes `id` the owner of a tier, and waits until the previous owner can no longer change it.
///
/// # Errors
///
/// If the bucket is unavailable, or another command changes the owner at the same time.
pub async fn take_over(bucket: &Bucket, id: &str) -> anyhow::Result<()> {
    let number = bucket.owner_entry().await?.map_or(1, |entry| entry.number + 1);
    bucket.claim_ownership(number, id).await?;
    tokio::time::sleep(lease(bucket) + REQUEST_GRACE_PERIOD).await;
    check_is_owner(bucket, id).await
}

/// Returns a tier to its earlier owner `to`, and returns that ID. It may be omitted after a single takeover.
///
/// # Errors
///
/// If the bucket is unavailable, or `to` is missing or has never owned the tier.
pub async fn hand_back(bucket: &Bucket, to: Option<&str>) -> anyhow::Result<String> {
    let current = bucket.owner_entry().await?.context("this tier has no owner")?;
    let owners = bucket.owners_through(current.number).await?;
    let id = match (to, owners.as_slice()) {
        (Some(to), _) if owners.iter().any(|owner| owner == to) => to,
        (None, [first, _]) => first.as_str(),
        (None, [_]) => bail!("this tier has never changed its owner"),
        // A cluster that has grown from a single server has a new ID too, so the previous owner can be the wrong one.
        (Some(_) | None, _) => bail!(
            "pass one of the tier's owners with --to. They were, oldest first: {}. A halted node logs its ID as \
             `previous_owner`",
            owners.join(", ")
        ),
    };
    if owners.last().is_none_or(|owner| owner != id) {
        bucket.claim_ownership(current.number + 1, id).await?;
    }
    check_is_owner(bucket, id).await?;
    Ok(id.to_owned())
}

async fn check_is_owner(bucket: &Bucket, id: &str) -> anyhow::Result<()> {
    let is_owner = bucket.owner().await?.is_some_and(|(_, owner)| owner == id);
    ensure!(is_owner, "another command or server has changed the tier's owner at the same time");
    Ok(())
}

/// Time for the requests that the previous owner has sent at the end of its lease.
const REQUEST_GRACE_PERIOD: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tier_returns_only_to_an_earlier_owner_and_a_repeated_command_does_not_undo_that() {
        let dir = tempfile::tempdir().expect("a directory");
        let bucket = Bucket::open(&format!("file:{}", dir.path().join("bucket").display())).expect("made");
        bucket.claim_ownership(1, "old").await.expect("reachable");
        hand_back(&bucket, None).await.expect_err("there was no takeover");
        bucket.claim_ownership(2, "new").await.expect("reachable");
        hand_back(&bucket, Some("stranger")).await.expect_err("it has never owned the tier");
        assert_eq!(hand_back(&bucket, None).await.expect("there is one candidate"), "old");
        hand_back(&bucket, None).await.expect_err("there are several candidates");
        hand_back(&bucket, Some("old")).await.expect("it is the owner already");
        assert_eq!(bucket.owner().await.expect("reachable"), Some((3, "old".to_owned())));
    }
}
