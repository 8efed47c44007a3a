//! Combines the retries, the repeats and the spacing of changes that apply to the requests of one user of a bucket.

use std::sync::Arc;

use object_store::Error;

use crate::change_spacing::{Change, ChangeSpacing};
use crate::failures::Operation;
use crate::repeats::Repeats;
use crate::retries::Retries;

/// The treatment of slow and failed requests. By default, a request is sent once through `object_store`.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestPolicy {
    pub(crate) retries: Option<Arc<Retries>>,
    pub(crate) repeats: Option<Arc<Repeats>>,
    pub(crate) spacing: Option<Arc<ChangeSpacing>>,
}

impl RequestPolicy {
    /// Sends a request that changes no object, and retries it. `url` names the bucket in messages.
    pub(crate) async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        url: &str,
        send_request: impl Fn() -> F,
    ) -> Result<T, Error> {
        self.attempt(url, || Box::pin(send_request())).await
    }

    /// Sends a request that changes the objects `names`, and retries it.
    pub(crate) async fn change<T, F: Future<Output = Result<T, Error>>>(
        &self,
        url: &str,
        names: &[&str],
        kind: Change,
        send_request: impl Fn() -> F,
    ) -> Result<T, Error> {
        let send_request = &send_request;
        let attempt = || async move {
            if let Some(spacing) = &self.spacing {
                for name in names {
                    spacing.begin(name, kind).await;
                }
            }
            self.check_change().await?;
            let result = Box::pin(send_request()).await;
            if let Some(spacing) = &self.spacing {
                for name in names {
                    spacing.end(name, kind);
                }
            }
            result
        };
        self.attempt(url, attempt).await
    }

    /// Fails unless a change may be sent now. The retries of any earlier request may have outlasted that permission.
    pub(crate) async fn check_change(&self) -> Result<(), Error> {
        match &self.retries {
            Some(retries) => retries.check_change().await,
            None => Ok(()),
        }
    }

    /// Sends a read, a listing or a conditional PUT of `upload_bytes`, and repeats it while it has no response.
    pub(crate) async fn repeat<T, F: Future<Output = Result<T, Error>>>(
        &self,
        operation: Operation,
        upload_bytes: usize,
        send_request: impl Fn() -> F,
    ) -> Result<T, Error> {
        match &self.repeats {
            Some(repeats) => repeats.send(operation, upload_bytes, send_request).await,
            None => send_request().await,
        }
    }

    async fn attempt<T, F: Future<Output = Result<T, Error>>>(
        &self,
        url: &str,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        match &self.retries {
            Some(retries) => retries.run(url, attempt).await,
            None => attempt().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::lookup::TierError;
    use crate::retries::ChangeCheck;

    #[tokio::test]
    async fn not_even_the_first_attempt_of_a_change_is_sent_without_permission() {
        let check: ChangeCheck = Arc::new(|| Box::pin(async { Err(TierError::Unavailable("taken over".to_owned())) }));
        let retries = Retries::for_server(Duration::from_secs(15)).with_check(check);
        let policy = RequestPolicy { retries: Some(Arc::new(retries)), ..RequestPolicy::default() };
        let result = policy.change("bucket", &["object"], Change::Create, || async { Ok(()) }).await;
        assert!(result.expect_err("no permission").to_string().contains("taken over"));
    }
}
