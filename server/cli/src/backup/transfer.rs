//! The I/O of a backup: one request to the server at a time, while earlier objects are still being written.

use std::time::Duration;

use anyhow::Context as _;
use api::backup::{BACKUP_PATH, CONTENT_TYPE};
use bytes::Bytes;
use client::{Backoff, Client, ClientError, Request, Response};
use commands::output::{CommandError, warn};
use commands::progress::{self, Progress};
use engine::event::BackupMessage;
use engine::shard::backup::{BackupError, BackupIo};
use tiering::TierError;
use tokio::task::JoinSet;

use super::location::BackupLocation;

/// A backup in progress.
pub(super) struct Transfer<'a> {
    client: Client,
    /// True once the server has sent a valid response, which shows that the endpoint is right.
    has_responded: bool,
    location: &'a BackupLocation,
    folder: &'a str,
    writes: JoinSet<Result<(), TierError>>,
    /// The objects that may exist, and their total size.
    objects: Vec<String>,
    bytes: u64,
    progress: Progress,
}

impl<'a> Transfer<'a> {
    pub(super) fn begin(client: Client, location: &'a BackupLocation, folder: &'a str) -> anyhow::Result<Self> {
        location.create_folder(folder)?;
        let (writes, progress) = (JoinSet::new(), progress::bytes("backing up", None));
        Ok(Self { client, has_responded: false, location, folder, writes, objects: Vec::new(), bytes: 0, progress })
    }

    /// Waits until all objects are durable, and returns their total size.
    pub(super) async fn flush(&mut self) -> anyhow::Result<u64> {
        self.await_writes(0).await?;
        Ok(self.bytes)
    }

    /// Removes the objects of a backup that has failed, so that they do not fill the destination.
    pub(super) async fn discard(mut self) {
        while self.writes.join_next().await.is_some() {}
        self.progress.finish_and_clear();
        if let Err(error) = self.location.remove(self.folder, &self.objects).await {
            warn(&format!("cannot remove the incomplete backup {}: {error:#}", self.location.describe(self.folder)));
        }
    }

    async fn await_writes(&mut self, remaining_max: usize) -> anyhow::Result<()> {
        while self.writes.len() > remaining_max
            && let Some(written) = self.writes.join_next().await
        {
            written?.with_context(|| {
                CommandError::new(format!("cannot write backup {}", self.location.describe(self.folder)))
                    .hint("check the free space and the permissions of the destination; earlier backups are unaffected")
            })?;
        }
        Ok(())
    }

    /// Sends a request, and repeats it across elections and restarts.
    async fn call(&mut self, request: &Request) -> Result<Response, ClientError> {
        let (mut backoff, mut has_warned) = (Backoff::new(OUTAGE_MAX), false);
        loop {
            let error = match self.client.call(request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let is_server_known = self.has_responded || error.response().is_some();
            if !(error.is_transient() && is_server_known && backoff.wait().await) {
                return Err(error);
            }
            if !std::mem::replace(&mut has_warned, true) {
                warn(&format!("{error}; retrying for up to {} s", OUTAGE_MAX.as_secs()));
            }
        }
    }
}

impl BackupIo for Transfer<'_> {
    type Error = anyhow::Error;

    async fn fetch(&mut self, request: BackupMessage) -> anyhow::Result<BackupMessage> {
        let response = self.call(&Request::post(BACKUP_PATH).body(CONTENT_TYPE, request.encode())).await;
        let response = response.with_context(|| CommandError::new("cannot back up the server"))?;
        self.has_responded = true;
        self.progress.inc(response.body.len() as u64);
        Ok(BackupMessage::decode(&response.body).map_err(BackupError::from)?)
    }

    async fn store(&mut self, name: String, object: Bytes) -> anyhow::Result<()> {
        self.await_writes(WRITES_MAX - 1).await?;
        self.objects.push(name.clone());
        self.bytes += object.len() as u64;
        let (location, folder) = (self.location.clone(), self.folder.to_owned());
        self.writes.spawn(async move { location.write(&folder, &name, object).await });
        Ok(())
    }
}

/// Objects that are written at a time. Each is in memory until its write completes.
const WRITES_MAX: usize = 4;
/// The time for which one request may keep failing before the backup fails.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
