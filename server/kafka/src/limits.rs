//! Size and time limits of Kafka connections (docs/contributors/limits.md). A connection that exceeds a limit is
//! closed, unless its definition states otherwise.

use std::cell::Cell;

use node::connection::timeouts::ConnectionGuard;

/// Size of a connection's read buffer, which the memory budget does not count. Larger requests get their own buffer.
pub(crate) const READ_BUFFER_BYTES: usize = 16 << 10;
/// Memory charge per array element of a request, for the decoded element and its counterpart in the response.
pub(crate) const ELEMENT_BYTES: usize = 256;
/// Upper bound on the memory charge of a valid Produce request, as a multiple of its size. The worst case is a topic
/// and a partition for each of the smallest batches, which is two elements in 78 bytes.
pub(crate) const PRODUCE_PEAK_FACTOR: usize = 8;
/// Maximum elements of a request or a response that a worker decodes or encodes itself. A helper thread handles more.
pub(crate) const INLINE_ELEMENTS_MAX: usize = 4096;
/// The same limit for the size of a message.
pub(crate) const INLINE_BYTES_MAX: usize = 4 << 20;
/// Maximum requests per connection whose responses are not written yet. At the limit, the connection is not read.
pub(crate) const PIPELINE_REQUESTS_MAX: usize = 64;
/// Memory that is reserved for a response before its request starts.
pub(crate) const RESPONSE_BYTES_MIN: usize = 256;
/// Maximum elements of a response that is built concurrently with others. Larger ones wait for their turn.
pub(crate) const SMALL_RESPONSE_ELEMENTS_MAX: usize = 512;
/// Minimum transfer that counts as progress. Otherwise a client could hold memory by moving one byte at a time.
pub(crate) const PROGRESS_BYTES: usize = 16 << 10;
/// Time between two requests, in seconds. It equals the default of Kafka's `connections.max.idle.ms`.
pub(crate) const IDLE_SECS_MAX: u32 = 600;
/// Time between AddOffsetsToTxn and the next request on its connection, in seconds.
///
/// Clients continue at once, except for librdkafka after an outage. It then waits for a broker that it has discarded,
/// until any of its connections closes (its issues 5456 and 5511). That helps only once its cache of coordinators has
/// expired, which takes 15 s.
pub(crate) const ADD_OFFSETS_IDLE_SECS_MAX: u32 = 18;
/// Time for which a client may make no progress within a request, in seconds. It also limits a wait for memory for open
/// requests or responses.
pub(crate) const STALL_SECS_MAX: u32 = 30;
/// Time for a whole request to arrive, even if it makes steady progress, in seconds. It also limits a wait for memory
/// for bodies, which a burst of producers can make long.
pub(crate) const REQUEST_SECS_MAX: u32 = 120;
/// Time for a new connection to authenticate if that is required, in seconds.
const SETUP_SECS_MAX: u32 = 20;
/// Maximum size of a request, and separately of its decoded elements.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// The limits on one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestLimits {
    pub(crate) bytes_max: usize,
    pub(crate) elements_max: usize,
}

impl RequestLimits {
    /// The limits for a client that has not authenticated. Its requests never need a buffer of their own.
    pub(crate) const UNAUTHENTICATED: Self = Self { bytes_max: READ_BUFFER_BYTES, elements_max: 16 };

    /// Returns limits within which a request always fits into the fair share of an otherwise idle worker.
    pub(crate) fn for_memory_budget(worker_bytes_max: usize) -> Self {
        let bytes_max = (worker_bytes_max / 8).min(REQUEST_BYTES_MAX);
        Self { bytes_max, elements_max: bytes_max / ELEMENT_BYTES }
    }
}

/// The time at which the connection monitor closes a connection.
pub(crate) struct Deadline<'a> {
    guard: &'a ConnectionGuard,
    /// The latest possible deadline, until the connection is set up.
    setup_deadline: Cell<u32>,
}

impl<'a> Deadline<'a> {
    /// Starts the timeout for the setup of a new connection.
    pub(crate) fn new(guard: &'a ConnectionGuard) -> Self {
        let deadline = Self { guard, setup_deadline: Cell::new(guard.monitor.seconds() + SETUP_SECS_MAX) };
        deadline.clear();
        deadline
    }

    /// Returns the time on the monitor's clock, in seconds.
    pub(crate) fn now(&self) -> u32 {
        self.guard.monitor.seconds()
    }

    /// Sets the deadline to `secs` from now.
    pub(crate) fn set(&self, secs: u32) {
        self.set_at(self.now().saturating_add(secs));
    }

    /// Sets the deadline to a time on the monitor's clock, in seconds.
    pub(crate) fn set_at(&self, second: u32) {
        self.guard.connection.set_deadline(second.min(self.setup_deadline.get()));
    }

    /// Removes the deadline, because the client now waits for the server.
    pub(crate) fn clear(&self) {
        self.set(u32::MAX);
    }

    /// Lets later deadlines exceed the timeout for the setup.
    pub(crate) fn end_setup(&self) {
        self.setup_deadline.set(u32::MAX);
    }
}
