//! Checks of the permissions and guarantees of the buckets, with a test object that is deleted again.

use std::path::Path;

use anyhow::Context as _;
use commands::redact::redact_urls;
use peers::identity::random;
use tempfile::TempDir;
use tiering::bucket::{Bucket, BucketCheckError};
use tokio::time::timeout;

use super::outcome::{Check, Outcome};
use super::subject::Subject;

const WANTED: &str = "permission to create, read, list and delete objects, and atomic conditional writes";

pub(super) const CHECKS: &[Check] = &[
    Check { name: "tier bucket", wanted: WANTED, run: |it| buckets(it, "tier", vec![&it.settings().tier]) },
    Check {
        name: "Express buckets",
        wanted: WANTED,
        run: |it| buckets(it, "tier-express", it.settings().tier_express.split(',').map(str::trim).collect()),
    },
    Check { name: "tier owner", wanted: "no records of another server under the prefix", run: owner },
];

/// Probes the buckets concurrently, and returns the worst outcome.
fn buckets(subject: &Subject, setting: &str, mut urls: Vec<&str>) -> Outcome {
    urls.retain(|url| !url.is_empty());
    if urls.is_empty() {
        return Outcome::skip(format!("--{setting} is not set"));
    }
    if !matches!(urls.len(), 1 | 3) {
        return Outcome::fail(format!("{} buckets", urls.len()), "list one bucket, or three in different zones");
    }
    let outcomes: Vec<Outcome> = std::thread::scope(|scope| {
        let threads: Vec<_> = urls.iter().map(|url| scope.spawn(move || run(url, probe(subject, url)))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a probe does not panic")).collect()
    });
    let found = outcomes.iter().map(|outcome| outcome.found.as_str()).collect::<Vec<_>>().join("; ");
    let worst = outcomes.into_iter().max_by_key(|outcome| outcome.status).expect("there is a bucket");
    Outcome { found, ..worst }
}

/// Runs the check of the bucket at `url`. An error means that the bucket cannot be opened.
fn run(url: &str, check: impl Future<Output = anyhow::Result<Outcome>>) -> Outcome {
    peers::install_tls_provider();
    let outcome = commands::block_on(check).unwrap_or_else(|error| {
        Outcome::fail(format!("{error:#}"), "correct the URL and the provider's variables, or the directory")
    });
    Outcome { found: redact_urls(&format!("{url}: {}", outcome.found)), ..outcome }
}

async fn probe(subject: &Subject, url: &str) -> anyhow::Result<Outcome> {
    const ACCESS: &str = "check the endpoint, the bucket's name, and the credentials in the environment";
    let scratch = Bucket::directory(url).map(scratch_directory).transpose()?;
    let bucket =
        Bucket::open(&scratch.as_ref().map_or(url.to_owned(), |dir| format!("file:{}", dir.path().display())))?;
    let name = format!("probe/doctor-{:016x}", u64::from_le_bytes(random()?));
    // Both limits together are below that of the check, so that the object is deleted even after a timeout.
    let probe_time = subject.timeout * 2 / 3;
    let delete_time = subject.timeout / 4;
    let probed = timeout(probe_time, bucket.probe(&name)).await;
    // The probe ignores a failed deletion.
    let deleted = timeout(delete_time, bucket.delete(&name)).await.context("no response").and_then(|it| Ok(it?));
    Ok(match (probed, deleted) {
        (Err(_), _) => Outcome::fail(format!("no response within {probe_time:.0?}"), ACCESS),
        // Without credentials in the environment, the client queries the cloud's instance metadata service.
        (Ok(Err(BucketCheckError::Unreachable(reason))), _) if reason.contains("//169.254.169.254/") => {
            Outcome::fail(reason, "set the provider's credential variables, or attach a role to this machine")
        }
        (Ok(Err(BucketCheckError::Unreachable(reason))), _) => Outcome::fail(reason, ACCESS),
        (Ok(Err(BucketCheckError::Incompatible(reason))), _) => {
            Outcome::fail(reason, "upgrade the object store, or use another one")
        }
        (Ok(Ok(())), Err(error)) => Outcome::fail(
            format!("cannot delete an object: {error:#}"),
            &format!("grant the permission to delete objects, and delete the test object {name}"),
        ),
        (Ok(Ok(())), Ok(())) => Outcome::pass("all requests succeeded, and conditional writes are atomic"),
    })
}

/// Creates a temporary directory in place of a directory bucket, because a probe would leave directories in that.
fn scratch_directory(dir: &Path) -> anyhow::Result<TempDir> {
    // The server creates the directory, but not its parent.
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let within = if dir.exists() { dir } else { parent };
    let created = tempfile::Builder::new().prefix(".millrace-doctor-").tempdir_in(within);
    created.map_err(|error| anyhow::anyhow!("cannot write to {}: {}", within.display(), error.kind()))
}

/// Detects a new standalone server whose tier is taken. The server itself checks all other cases when it starts.
fn owner(subject: &Subject) -> Outcome {
    let settings = subject.settings();
    if settings.tier.is_empty() {
        return Outcome::skip("--tier is not set");
    }
    if subject.has_data() || settings.peer_listen.get().is_some() {
        return Outcome::skip("only checked for a new standalone server");
    }
    let check = async {
        // Opening a missing directory would create it.
        if Bucket::directory(&settings.tier).is_some_and(|dir| !dir.exists()) {
            return Ok(Outcome::pass("no owner yet"));
        }
        let owner = timeout(subject.timeout / 3, Bucket::open(&settings.tier)?.owner()).await??;
        Ok(owner.map_or_else(
            || Outcome::pass("no owner yet"),
            |(_, owner)| Outcome::fail(format!("owned by {owner}"), "use another prefix, or run `millrace restore`"),
        ))
    };
    // The check of the bucket has already reported why it is unreachable.
    run(&settings.tier, async { check.await.or_else(|_: anyhow::Error| Ok(Outcome::skip("unreachable"))) })
}
