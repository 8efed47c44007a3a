//! The check that a cluster supports idempotency keys, epochs and the attempt IDs of leases.
//!
//! Version 0.8.0 would store an append and ignore its key or epoch. Once any node reports feature level 5, no node of
//! that version remains, and none can return.

use std::sync::atomic::Ordering;

use tokio::time::timeout;

use crate::caller::{Caller, Idempotency};
use crate::error::{Error, Result};
use crate::idempotency_key::IdempotencyKey;
use crate::proto::PingRequest;
use crate::proto::record_service_client::RecordServiceClient;
use crate::record::EPOCH_MAX;

impl Caller {
    /// Fails without effect unless an append may have the idempotency key `text`.
    pub(crate) async fn check_key(&self, text: String) -> Result<IdempotencyKey> {
        let key = IdempotencyKey::new(text)?;
        self.require_level_5("idempotency keys").await?;
        Ok(key)
    }

    /// Fails without effect unless an append may have `epoch`.
    pub(crate) async fn check_epoch(&self, epoch: u64) -> Result<()> {
        match epoch {
            0 => Ok(()),
            1..=EPOCH_MAX => self.require_level_5("epochs").await,
            _ => Err(Error::invalid_input(format!("an epoch must be at most {EPOCH_MAX}, not {epoch}"))),
        }
    }

    /// Fails without effect unless the cluster has level 5. `features` is a plural noun for the message.
    pub(crate) async fn require_level_5(&self, features: &str) -> Result<()> {
        if self.has_level_5().await? {
            return Ok(());
        }
        Err(Error::invalid_input(format!(
            "{features} need feature level 5; upgrade all nodes to Millrace 0.9.0 or later, and run `millrace cluster \
             finalize`"
        )))
    }

    pub(crate) async fn has_level_5(&self) -> Result<bool> {
        Ok(self.router.has_level_5.load(Ordering::Relaxed) || Box::pin(self.check_level_5()).await?)
    }

    async fn check_level_5(&self) -> Result<bool> {
        // During an outage, a call must not wait for the retry times of all calls ahead of it.
        let _turn = timeout(self.router.silence_time, self.router.level_check.lock()).await;
        if self.router.has_level_5.load(Ordering::Relaxed) {
            return Ok(true);
        }
        let rpc = |channel, request| async move { RecordServiceClient::new(channel).ping(request).await };
        let has_level_5 = self.call(Idempotency::ReadOnly, PingRequest::default(), rpc).await?.feature_level >= 5;
        self.router.has_level_5.fetch_or(has_level_5, Ordering::Relaxed);
        Ok(has_level_5)
    }
}
