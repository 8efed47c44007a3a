//! The categories of a worker's memory, as charged to the memory budget and reported in the metrics.

/// A category of buffered bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemoryCategory {
    /// Request heads, and received data that no handler has read yet.
    Received,
    /// Unary request bodies, both as received and decompressed.
    Bodies,
    /// Partial inputs of append sessions.
    Inputs,
    /// Inputs of append sessions that are in flight to the log.
    Appends,
    /// Acks of append sessions that the client has not read.
    Acks,
    /// Unread responses that belong to no other category.
    Responses,
    /// Unary read responses, from the reservation until the client has read them.
    Reads,
    /// Data of read sessions that is being fetched, buffered or sent.
    Sessions,
    /// Open requests of any kind, at `REQUEST_BYTES` each.
    Requests,
}

impl MemoryCategory {
    /// All categories.
    pub const ALL: [Self; 9] = [
        Self::Received,
        Self::Bodies,
        Self::Inputs,
        Self::Appends,
        Self::Acks,
        Self::Responses,
        Self::Reads,
        Self::Sessions,
        Self::Requests,
    ];

    /// Returns the label value in the metrics.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Received => "received",
            Self::Bodies => "bodies",
            Self::Inputs => "inputs",
            Self::Appends => "appends",
            Self::Acks => "acks",
            Self::Responses => "responses",
            Self::Reads => "reads",
            Self::Sessions => "sessions",
            Self::Requests => "requests",
        }
    }
}
