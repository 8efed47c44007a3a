//! The safe retry of an unknown outcome: the same batches, with the same stream ID, writer, numbers and tails.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;

use super::requester::Requester;
use crate::error::{Error, Outcome, Result, Retry};
use crate::position::AppendAck;
use crate::target::Target;
use crate::window::Window;

/// Adds a retry of all batches in `window` to `error`, if the oldest may be stored.
pub(crate) fn offer_retry(error: Error, target: &Target, stream_id: u64, window: Window) -> Error {
    if window.outcome(0) == Outcome::NoEffect {
        return error;
    }
    let progress = Mutex::new(Progress { window, final_ack: None });
    error.with_retry(Arc::new(SafeRetry { target: target.clone(), stream_id, progress }))
}

/// All errors about the same batches share it.
struct SafeRetry {
    target: Target,
    stream_id: u64,
    progress: Mutex<Progress>,
}

struct Progress {
    window: Window,
    /// Set once the window is empty.
    final_ack: Option<AppendAck>,
}

impl Retry for SafeRetry {
    fn run(self: Arc<Self>) -> BoxFuture<'static, Result<AppendAck>> {
        async move { self.send_batches().await.map_err(|error| error.with_retry(self)) }.boxed()
    }
}

impl SafeRetry {
    /// Sends one batch at a time. This method is cancel-safe.
    async fn send_batches(&self) -> Result<AppendAck> {
        let Progress { window, final_ack } = &mut *self.progress.lock().await;
        let mut requester = Requester::new(&self.target);
        window.doubt_all();
        loop {
            if let Some(ack) = *final_ack {
                return Ok(ack);
            }
            match self.send_oldest(&mut requester, window).await {
                Ok(ack) => *final_ack = window.is_empty().then_some(ack),
                Err(error) => requester.attempts.retry(window.fail_attempt(error)).await?,
            }
        }
    }

    async fn send_oldest(&self, requester: &mut Requester<'_>, window: &mut Window) -> Result<AppendAck> {
        let secrets = requester.secrets().await?;
        requester.append(&secrets, self.stream_id, window).await
    }
}
