//! The init file: basins and streams that must exist before the server handles requests.
//!
//! The format is S2's resource spec, which the S2 CLI's `apply` command also takes. Every start applies each basin and
//! stream as a PUT request would. Applying the file is therefore idempotent, and resources that it does not list are
//! left alone. If a resource cannot be created, the start fails.

use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::json::{self, BasinResource, Resources, StreamResource};
use engine::event::{BasinInfo, Provision};
use model::{Failure, Rejected, Unavailable};
use tokio::time::{Instant, sleep};

use crate::resource::basins::ensure_basin;
use crate::resource::join_all;
use crate::resource::streams::ensure_stream;
use crate::router::Router;
use crate::store::By;

/// A parsed and validated init file.
#[derive(Debug)]
pub(crate) struct InitFile {
    path: PathBuf,
    resources: Resources,
}

/// The numbers of resources that applying an init file created, updated and left unchanged.
#[derive(Debug)]
pub(crate) struct Applied {
    path: PathBuf,
    created: usize,
    updated: usize,
    unchanged: usize,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, created, updated, unchanged } = self;
        write!(f, "init file {}: {created} created, {updated} updated, {unchanged} unchanged", path.display())
    }
}

impl Applied {
    fn count(&mut self, provision: Provision) {
        match provision {
            Provision::Created => self.created += 1,
            Provision::Updated => self.updated += 1,
            Provision::Noop => self.unchanged += 1,
        }
    }
}

impl InitFile {
    /// Reads and validates the file. Returns `None` if the path is empty.
    ///
    /// # Errors
    ///
    /// A message for the operator, if the file cannot be read or is not a valid resource spec.
    pub(crate) fn load(path: &Path) -> Result<Option<Self>, String> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .map_err(|e| format!("cannot read the init file {}: {e}", path.display()))?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(format!("the init file {} is larger than {FILE_BYTES_MAX} bytes", path.display()));
        }
        let resources = json::parse_resources(&bytes)
            .map_err(|why| format!("the init file {} is not valid: {why}", path.display()))?;
        Ok(Some(Self { path: path.to_owned(), resources }))
    }

    /// Creates or reconfigures the resources in file order, each basin before its streams.
    ///
    /// # Errors
    ///
    /// A message for the operator that names the resource that failed, and the reason.
    pub(crate) async fn apply(self, store: By<'_>, router: &Router) -> Result<Applied, String> {
        let Self { path, resources } = self;
        let mut applied = Applied { path, created: 0, updated: 0, unchanged: 0 };
        for basin in resources.basins {
            if let Err((what, why)) = apply_basin(store, router, basin, &mut applied).await {
                return Err(format!("cannot create or update {what} from the init file {}: {why}", applied.path.display()));
            }
        }
        Ok(applied)
    }
}

/// A description of the resource that could not be applied, and the failure.
type Refused = (String, Failure);

async fn apply_basin(
    store: By<'_>,
    router: &Router,
    basin: BasinResource,
    applied: &mut Applied,
) -> Result<(), Refused> {
    let BasinResource { name, config, streams } = basin;
    let ensured = once_deleted(|| ensure_basin(store, router, name.clone(), config.clone())).await;
    let (basin, provision) = ensured.map_err(|why| (format!("basin `{name}`"), why))?;
    applied.count(provision);
    for some in streams.chunks(STREAMS_AT_ONCE_MAX) {
        let asked = some.iter().map(|stream| Box::pin(apply_stream(store, router, &basin, stream))).collect();
        for provision in join_all(asked).await {
            applied.count(provision?);
        }
    }
    Ok(())
}

async fn apply_stream(
    store: By<'_>,
    router: &Router,
    basin: &BasinInfo,
    stream: &StreamResource,
) -> Result<Provision, Refused> {
    let StreamResource { name, config } = stream;
    match once_deleted(|| ensure_stream(store, router, basin, name.clone(), config)).await {
        Ok((_, provision)) => Ok(provision),
        Err(why) => Err((format!("stream `{name}` of basin `{}`", basin.name), why)),
    }
}

/// Runs `request`, and retries it in two cases.
///
/// - A resource of that name is still being deleted, possibly since the previous run. These retries time out.
/// - The group has no leader. These retries never time out, because the nodes of a starting cluster wait for each
///   other.
async fn once_deleted<T>(ask: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
    let until = Instant::now() + DELETION_TIME_MAX;
    loop {
        match ask().await {
            Err(Failure::Rejected(Rejected::BasinDeleting(_) | Rejected::StreamDeleting(..)))
                if Instant::now() < until =>
            {
                sleep(DELETION_LOOK).await;
            }
            Err(Failure::Unavailable(Unavailable::NotLeading | Unavailable::Unheard | Unavailable::Draining)) => {
                tracing::info!("waiting for a quorum to apply the init file");
                sleep(DELETION_LOOK).await;
            }
            answered => return answered,
        }
    }
}

/// Maximum size of an init file, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of streams that are applied concurrently.
const STREAMS_AT_ONCE_MAX: usize = 64;
/// Time to wait for a pending deletion before the start fails.
const DELETION_TIME_MAX: Duration = Duration::from_secs(10);
/// Interval between retries.
const DELETION_LOOK: Duration = Duration::from_millis(50);
