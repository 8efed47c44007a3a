//! `millrace tier abandon`: lets a deployment that runs on old copies of its directories keep its own history.
//!
//! The command leaves an order in the bucket, for which the halted deployment polls. It therefore needs only the
//! bucket's credentials, and works alike for a single server and a cluster.

use std::time::{Duration, Instant};

use anyhow::bail;
use cli::skip::SkipArgs;
use commands::progress;
use model::GroupId;
use model::lineage::RESTORE_TERM_STEP;
use serde_json::json;
use tiering::bucket::Bucket;

use super::report::Report;

/// Gives the order, and waits until every group has written a catalog of the new history.
pub(super) async fn abandon(bucket: &Bucket, skip: SkipArgs) -> anyhow::Result<Report> {
    let skipped_count = skip.skip_seq_nums;
    let mut groups = bucket.list_groups().await?;
    groups.retain(|group| !group.is_class_group());
    let mut term = 0;
    for group in &groups {
        let (catalogs, notes) = bucket.list_catalogs(*group).await?;
        let chunk_terms = bucket.list_chunk_objects(*group).await?.into_iter().map(|(id, _)| id.term);
        term = catalogs.iter().chain(&notes).map(|object| object.term).chain(chunk_terms).fold(term, u64::max);
    }
    term += RESTORE_TERM_STEP;
    bucket.set_abandonment(Some((term, skipped_count))).await?;
    let groups_count = groups.len();
    let waited = await_catalogs(bucket, groups, term).await;
    bucket.set_abandonment(None).await?;
    waited?;
    let text = format!(
        "the deployment continues its own history\n{}\nthe objects of the other history stay until `millrace tier \
         confirm-restore`",
        skip.describe(None)
    );
    Ok(Report::new(json!({ "groups_count": groups_count, "skipped_seq_nums": skipped_count }), text))
}

/// Waits until each group has a catalog after `term`, for as long as some group makes progress.
async fn await_catalogs(bucket: &Bucket, mut groups: Vec<GroupId>, term: u64) -> anyhow::Result<()> {
    let progress = progress::items("waiting for the Raft groups to continue", Some(groups.len() as u64));
    let mut progressed_at = Instant::now();
    while !groups.is_empty() {
        if progressed_at.elapsed() > STALL_LIMIT {
            bail!(
                "{} Raft groups have not continued. Check that the deployment runs with this tier, and that `/readyz` \
                 reports another history in it. If its log shows that it is rewinding, it finishes by itself",
                groups.len()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        for group in std::mem::take(&mut groups) {
            if bucket.list_catalogs(group).await?.0.first().is_some_and(|newest| newest.term > term) {
                progressed_at = Instant::now();
                progress.inc(1);
            } else {
                groups.push(group);
            }
        }
    }
    progress.finish_and_clear();
    Ok(())
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const STALL_LIMIT: Duration = Duration::from_secs(60);
