//! A gate that keeps requests away from a bucket until the bucket has passed its checks.

use std::time::Duration;

use tokio::sync::watch;

use crate::lookup::TierError;

/// Decides whether a bucket may be used. Requests wait while no decision exists. Clones share the decision.
#[derive(Debug, Clone)]
pub struct BucketGate(watch::Sender<Option<Result<(), TierError>>>);

impl Default for BucketGate {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl BucketGate {
    /// Lets requests through.
    pub fn open(&self) {
        self.0.send_replace(Some(Ok(())));
    }

    /// Fails requests with `reason`.
    pub fn close(&self, reason: String) {
        self.0.send_replace(Some(Err(TierError::Unavailable(reason))));
    }

    /// Waits for a decision, for at most [`WAIT_MAX`].
    pub(crate) async fn pass(&self) -> Result<(), TierError> {
        let mut decision = self.0.subscribe();
        let decided = async { decision.wait_for(Option::is_some).await.ok().and_then(|decided| decided.clone()) };
        let decided = tokio::time::timeout(WAIT_MAX, decided).await.ok().flatten();
        let undecided = || {
            let reason = "the startup probe and the comparison with the other nodes' buckets have not finished";
            Err(TierError::Unavailable(reason.to_owned()))
        };
        decided
            .unwrap_or_else(undecided)
            .map_err(|reason| TierError::Unavailable(format!("the bucket is not in use: {reason}")))
    }
}

const WAIT_MAX: Duration = Duration::from_secs(10);
