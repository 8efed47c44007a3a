//! Idempotent conditional PUT.
//!
//! A failed PUT may still have created the object. A retry that finds the name taken therefore compares the contents.
//! All I/O goes through a [`Sink`].

use std::future::Future;

use bytes::Bytes;
use model::planted_bugs::planted;

use crate::lookup::TierError;

/// An object store that supports create-if-absent.
pub trait Sink {
    /// Creates an object unless the name is taken. After an error, the object may or may not exist.
    fn put_if_absent(&self, name: &str, object: Bytes)
    -> impl Future<Output = Result<CreateOutcome, TierError>> + Send;
    /// Reads a whole object. Returns [`TierError::Lost`] if it does not exist.
    fn get_object(&self, name: &str) -> impl Future<Output = Result<Bytes, TierError>> + Send;
}

/// The outcome of a conditional PUT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreateOutcome {
    /// The name was unused, and the object was created.
    Created,
    /// The object exists, or a concurrent PUT is in progress and may still fail (S3 status 409).
    Conflict,
}

/// Creates an object, with one retry. An existing object with the same contents counts as success, because the response
/// to an earlier attempt may have been lost.
///
/// # Errors
///
/// Fails if the bucket is unavailable or another writer has used the name.
pub async fn create(sink: &(impl Sink + Sync), name: &str, object: Bytes) -> Result<(), TierError> {
    match create_or_read(sink, name, &object).await? {
        None => Ok(()),
        Some(existing) if planted!(existing == object, OwnCreateNotRecognized => false) => Ok(()),
        Some(_) => Err(TierError::Lost(format!(
            "{name}: object exists with different contents; another node or cluster is writing chunks to this \
             location"
        ))),
    }
}

/// Creates an object, with one retry. If the name is taken, returns the existing object.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub(crate) async fn create_or_read(
    sink: &(impl Sink + Sync),
    name: &str,
    object: &Bytes,
) -> Result<Option<Bytes>, TierError> {
    match try_create(sink, name, object).await {
        Err(TierError::Unavailable(_)) => try_create(sink, name, object).await,
        result @ (Ok(_) | Err(TierError::Lost(_))) => result,
    }
}

async fn try_create(sink: &(impl Sink + Sync), name: &str, object: &Bytes) -> Result<Option<Bytes>, TierError> {
    if sink.put_if_absent(name, object.clone()).await? == CreateOutcome::Created {
        return Ok(None);
    }
    match sink.get_object(name).await {
        Ok(existing) => Ok(Some(existing)),
        Err(TierError::Lost(_)) => {
            Err(TierError::Unavailable(format!("{name}: a concurrent upload of this object is in progress")))
        }
        Err(failure @ TierError::Unavailable(_)) => Err(failure),
    }
}
