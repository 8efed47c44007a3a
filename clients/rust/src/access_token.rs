//! The permissions and settings of access tokens (docs/guides/access.md).

use crate::proto::{self, resource_set};

/// The settings of a token that [`Client::issue_token`](crate::Client::issue_token) creates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenOptions {
    /// The expiry, in milliseconds since the Unix epoch. By default, the token expires with the client's own.
    pub expires_at: Option<u64>,
    /// Whether the server adds the prefix of [`Scope::streams`] to each stream name in the token's requests.
    pub auto_prefix_streams: bool,
}

/// The operations and resources that a token may use.
///
/// ```
/// use millrace_client::{Names, Scope};
///
/// let scope = Scope::new(["append", "read"])
///     .with_basins(Names::Exact("chat-example".into()))
///     .with_streams(Names::Prefix("rooms/".into()));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scope {
    /// The names of the operations, such as `append` or `list-streams`.
    pub ops: Vec<String>,
    /// The basins. By default, there are none.
    pub basins: Option<Names>,
    /// The streams in those basins. By default, there are none.
    pub streams: Option<Names>,
    /// The named consumers in those basins. By default, they have the same names as the streams.
    pub consumers: Option<Names>,
    /// The tokens that the token may issue and revoke. By default, there are none.
    pub access_tokens: Option<Names>,
}

/// A set of names in a [`Scope`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Names {
    /// Only this name.
    Exact(String),
    /// All names with this prefix. An empty prefix matches all names.
    Prefix(String),
}

impl TokenOptions {
    /// Sets [`Self::expires_at`].
    #[must_use]
    pub fn with_expires_at(self, expires_at: u64) -> Self {
        Self { expires_at: Some(expires_at), ..self }
    }

    /// Sets [`Self::auto_prefix_streams`].
    #[must_use]
    pub fn with_auto_prefix_streams(self, auto_prefix_streams: bool) -> Self {
        Self { auto_prefix_streams, ..self }
    }
}

impl Scope {
    /// Creates a scope with these operations, and without any resources.
    pub fn new(ops: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { ops: ops.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Sets [`Self::basins`].
    #[must_use]
    pub fn with_basins(self, basins: Names) -> Self {
        Self { basins: Some(basins), ..self }
    }

    /// Sets [`Self::streams`].
    #[must_use]
    pub fn with_streams(self, streams: Names) -> Self {
        Self { streams: Some(streams), ..self }
    }

    /// Sets [`Self::consumers`].
    #[must_use]
    pub fn with_consumers(self, consumers: Names) -> Self {
        Self { consumers: Some(consumers), ..self }
    }

    /// Sets [`Self::access_tokens`].
    #[must_use]
    pub fn with_access_tokens(self, access_tokens: Names) -> Self {
        Self { access_tokens: Some(access_tokens), ..self }
    }

    pub(crate) fn into_proto(self) -> proto::AccessScope {
        proto::AccessScope {
            ops: self.ops,
            basins: self.basins.map(Names::into_proto),
            streams: self.streams.map(Names::into_proto),
            consumers: self.consumers.map(Names::into_proto),
            access_tokens: self.access_tokens.map(Names::into_proto),
            ..proto::AccessScope::default()
        }
    }
}

impl Names {
    fn into_proto(self) -> proto::ResourceSet {
        let names = match self {
            Self::Exact(name) => resource_set::Names::Exact(name),
            Self::Prefix(prefix) => resource_set::Names::Prefix(prefix),
        };
        proto::ResourceSet { names: Some(names) }
    }
}
