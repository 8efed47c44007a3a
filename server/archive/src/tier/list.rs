//! `millrace tier list` and `millrace tier orphans`: list the objects of a tier by group, and the orphaned ones by
//! name.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use commands::output::format_bytes;
use engine::driver::pluralize;
use model::GroupId;
use model::lineage::awaits_confirmation;
use serde::Serialize;
use serde_json::json;
use tier::listing::{GroupListing, journal_objects};
use tiering::bucket::Bucket;
use tiering::chunk_name;

use super::report::{Report, format_age, format_age_since};

/// Lists the number, size and age of each group's objects.
pub(super) async fn list(bucket: &Bucket) -> anyhow::Result<Report> {
    let owner = bucket.owner().await?.map(|(_, owner)| owner);
    let mut groups = Vec::new();
    for id in bucket.list_groups().await? {
        groups.push(GroupSummary::new(id, &GroupListing::read(bucket, id).await?));
    }
    let count: usize = groups.iter().map(|group| group.objects_count).sum();
    let bytes: u64 = groups.iter().map(|group| group.bytes).sum();
    let journals = journal_objects(bucket).await?;
    let journal_bytes: u64 = journals.iter().map(|(_, bytes)| bytes).sum();

    let mut text = owner.as_ref().map(|owner| format!("owner: {owner}\n")).unwrap_or_default();
    text += &row(["Raft group", "objects", "bytes", "record age", "catalog age"]);
    text.extend(groups.iter().map(GroupSummary::row));
    writeln!(text, "{}, {}", pluralize(count as u64, "object"), format_bytes(bytes))?;
    if !journals.is_empty() {
        let objects = pluralize(journals.len() as u64, "storage-class journal object");
        writeln!(text, "{objects}, {}", format_bytes(journal_bytes))?;
    }
    let json = json!({
        "owner": owner, "groups": groups, "objects_count": count, "bytes": bytes,
        "journal_objects_count": journals.len(), "journal_bytes": journal_bytes,
    });
    Ok(Report::new(json, text))
}

#[derive(Serialize)]
struct GroupSummary {
    /// The group's number, or the name of a storage-class shard.
    group: String,
    objects_count: usize,
    bytes: u64,
    /// Arrival time of the oldest record, in Unix seconds.
    oldest_record_s: Option<u32>,
    /// Arrival time of the newest record, in Unix seconds.
    newest_record_s: Option<u32>,
    catalog_age_secs: Option<u64>,
}

impl GroupSummary {
    fn new(id: GroupId, listing: &GroupListing) -> Self {
        Self {
            group: id.class_name().map_or_else(|| id.0.to_string(), str::to_owned),
            objects_count: listing.objects.len(),
            bytes: listing.objects.iter().map(|(_, bytes)| bytes).sum(),
            oldest_record_s: listing.listed().iter().map(|chunk| chunk.arrived_s.0).min(),
            newest_record_s: listing.listed().iter().map(|chunk| chunk.arrived_s.1).max(),
            catalog_age_secs: listing.catalog.as_ref().map(|(dated, _)| dated.age.as_secs()),
        }
    }

    fn row(&self) -> String {
        let span = match self.oldest_record_s.zip(self.newest_record_s) {
            Some((oldest, newest)) => format!("{} to {}", format_age_since(oldest), format_age_since(newest)),
            None => "-".to_owned(),
        };
        let age = self.catalog_age_secs.map_or("none".to_owned(), |secs| format_age(Duration::from_secs(secs)));
        row([&self.group, &self.objects_count.to_string(), &format_bytes(self.bytes), &span, &age])
    }
}

fn row([group, objects, bytes, record_age, catalog_age]: [&str; 5]) -> String {
    format!("{group:>10} {objects:>8} {bytes:>12} {record_age:>22} {catalog_age:>11}\n")
}

/// Lists the chunks that no catalog refers to.
pub(super) async fn list_orphans(bucket: &Bucket) -> anyhow::Result<Report> {
    let mut orphaned = Vec::new();
    let mut held = Vec::new();
    for id in bucket.list_groups().await? {
        let group = GroupListing::read(bucket, id).await?;
        let Some((catalog, summary)) = group.catalog else { continue };
        let listed: BTreeSet<_> = summary.chunks.iter().map(|chunk| chunk.id).collect();
        let confirmed_term = bucket.confirmed_term(id).await?;
        let old: BTreeSet<_> =
            bucket.list_chunks_older_than(id, ORPHAN_AGE, telemetry::clock::now_ms()).await?.into_iter().collect();
        for (chunk, _) in group.objects.into_iter().filter(|(chunk, _)| !listed.contains(chunk)) {
            if awaits_confirmation(chunk.term, catalog.term, confirmed_term) {
                held.push(chunk_name(id, chunk));
            } else if old.contains(&chunk) {
                orphaned.push(chunk_name(id, chunk));
            }
        }
    }
    Ok(Report::new(json!({ "orphaned": orphaned, "not_adopted": held }), describe_orphans(&orphaned, &held)))
}

fn describe_orphans(orphaned: &[String], held: &[String]) -> String {
    let mut lines = orphaned.to_vec();
    lines.extend(held.iter().map(|name| format!("{name} (not adopted by a restore)")));
    lines.push(match orphaned.len() {
        0 => "no objects to delete: 0 orphaned objects are older than a day".to_owned(),
        count => format!(
            "found {} older than a day and in no catalog. A server deletes such objects within an hour of its start",
            pluralize(count as u64, "orphaned object")
        ),
    });
    if !held.is_empty() {
        let objects = pluralize(held.len() as u64, "object");
        lines.push(format!("keeping {objects} from before a restore until `millrace tier confirm-restore` is run"));
    }
    lines.join("\n")
}

/// The default of `--tier-orphan-age`.
const ORPHAN_AGE: Duration = Duration::from_secs(86_400);
