//! The application's hook for attempts. Without one, nothing here reads a clock or allocates.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use crate::error::{Error, Outcome};

/// One request to one node. [`ClientBuilder::on_attempt`](crate::ClientBuilder::on_attempt) gets it when it has ended.
///
/// Each batch is an attempt, also in a shared call or in the session of a producer. The attempt of a reader or a
/// subscription ends with the first response of its session.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Attempt {
    /// The name of a method of the gRPC API, such as `Append`, `Locate`, `ReadSession` or `Commit`.
    pub operation: &'static str,
    /// The basin of [`Self::stream`].
    pub basin: Option<String>,
    /// The stream of an append, a locate or a read. Other operations may lack it.
    pub stream: Option<String>,
    /// The address to which the attempt went, as `HOST:PORT`. There is none if the attempt ended in the queue.
    pub node: Option<String>,
    /// The time at which the attempt began.
    pub start: SystemTime,
    /// The time from `start` to the result.
    pub duration: Duration,
    /// The part of `duration` for which an append or a locate waited for room among the client's entries.
    pub queue_time: Duration,
    /// There is none after a success. Its outcome is that of this attempt alone.
    pub error: Option<Error>,
}

/// The names of the operations that are not unary calls.
pub(crate) mod operation {
    pub(crate) const APPEND: &str = "Append";
    pub(crate) const COMMIT: &str = "Commit";
    pub(crate) const LOCATE: &str = "Locate";
    pub(crate) const PING: &str = "Ping";
    pub(crate) const READ: &str = "Read";
    pub(crate) const READ_SESSION: &str = "ReadSession";
    pub(crate) const SUBSCRIBE: &str = "Subscribe";

    /// Returns the name of a unary method. The API names the request of a method `M` as `MRequest`.
    pub(crate) fn of_request<R>() -> &'static str {
        let path = std::any::type_name::<R>().trim_end_matches('>');
        path.rsplit("::").next().unwrap_or(path).trim_end_matches("Request")
    }
}

/// The hook, and the stream of the handle that uses it.
pub(crate) struct Observer {
    hook: Arc<dyn Fn(&Attempt) + Send + Sync>,
    basin: Option<String>,
    stream: Option<String>,
}

impl Observer {
    pub(crate) fn new(hook: impl Fn(&Attempt) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { hook: Arc::new(hook), basin: None, stream: None })
    }

    pub(crate) fn for_stream(&self, basin: &str, stream: &str) -> Arc<Self> {
        Arc::new(Self { hook: Arc::clone(&self.hook), basin: Some(basin.to_owned()), stream: Some(stream.to_owned()) })
    }

    /// Starts to observe an attempt. The failures of a read-only one are reported as having no effect.
    pub(crate) fn observe(self: &Arc<Self>, operation: &'static str, is_read_only: bool) -> Observation {
        Observation {
            observer: Arc::clone(self),
            operation,
            is_read_only,
            start: SystemTime::now(),
            started_at: Instant::now(),
            dispatch: Dispatch::default(),
            has_ended: false,
        }
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// An attempt in progress. Dropping it reports the attempt as `aborted`.
#[derive(Debug)]
pub(crate) struct Observation {
    observer: Arc<Observer>,
    operation: &'static str,
    is_read_only: bool,
    start: SystemTime,
    started_at: Instant,
    pub(crate) dispatch: Dispatch,
    has_ended: bool,
}

/// The node of an attempt, and the time at which it was chosen. That can happen in another task than the caller's.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dispatch(Arc<OnceLock<(String, Instant)>>);

impl Dispatch {
    pub(crate) fn record(&self, address: &str) {
        self.0.get_or_init(|| (address.to_owned(), Instant::now()));
    }
}

impl Observation {
    /// Calls the hook.
    pub(crate) fn end(mut self, error: Option<&Error>) {
        self.report(error.cloned());
    }

    fn report(&mut self, error: Option<Error>) {
        self.has_ended = true;
        let duration = self.started_at.elapsed();
        let dispatch = self.dispatch.0.get();
        let has_no_effect = self.is_read_only || dispatch.is_none();
        (self.observer.hook)(&Attempt {
            operation: self.operation,
            basin: self.observer.basin.clone(),
            stream: self.observer.stream.clone(),
            node: dispatch.map(|(address, _)| address.clone()),
            start: self.start,
            duration,
            queue_time: dispatch.map_or(duration, |(_, chosen_at)| chosen_at.duration_since(self.started_at)),
            error: error.map(|error| if has_no_effect { error.with_outcome(Outcome::NoEffect) } else { error }),
        });
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        // A second panic in the hook would abort the process.
        if !self.has_ended && !std::thread::panicking() {
            self.report(Some(Error::aborted()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::CreateBasinRequest;

    #[test]
    fn unary_operation_is_named_after_its_request() {
        assert_eq!(operation::of_request::<CreateBasinRequest>(), "CreateBasin");
        assert_eq!(operation::of_request::<Box<CreateBasinRequest>>(), "CreateBasin");
    }
}
