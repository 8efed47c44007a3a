//! `millrace tier abandon`: lets a deployment that runs on old copies of its directories keep its own history.
//!
//! The command leaves an order in the bucket, for which the halted deployment polls. It therefore needs only the
//! bucket's credentials, and works alike for a single server and a cluster. The deployment obeys only an order that
//! changes, so one that an interrupted command has left has no effect.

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
    let groups_count = groups.len();
    let waited = repeat_order(bucket, groups, term, skipped_count).await;
    bucket.set_abandonment(None).await?;
    waited?;
    let text = format!(
        "the deployment continues its own history\n{}\nStandard and Express streams continue from their journals, \
         without a skip\nthe objects of the other history stay until `millrace tier \
         confirm-restore`",
        skip.describe(None)
    );
    Ok(Report::new(json!({ "groups_count": groups_count, "skipped_seq_nums": skipped_count }), text))
}

/// Repeats the order until each group has a catalog after `term`, for as long as some group makes progress.
async fn repeat_order(bucket: &Bucket, mut groups: Vec<GroupId>, term: u64, skipped_count: u32) -> anyhow::Result<()> {
    let progress = progress::items("waiting for the Raft groups to continue", Some(groups.len() as u64));
    let mut progressed_at = Instant::now();
    let mut order_term = term;
    while !groups.is_empty() {
        if progressed_at.elapsed() > STALL_LIMIT {
            bail!(
                "the deployment has not continued. Check that it runs with this tier, and that `/readyz` reports \
                 another history there; if it was not halted, nothing has changed. If it has accepted the order, it \
                 finishes by itself once all Raft groups have a leader"
            );
        }
        bucket.set_abandonment(Some((order_term, skipped_count))).await?;
        order_term += 1;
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
