//! The resources of the permission model: the sets of names in a grant, and the target of a request
//! (docs/contributors/design/access.md).

use std::fmt;
use std::sync::Arc;

use crate::consumer::CONSUMER_NAME_BYTES_MAX;
use crate::name::{BasinName, InvalidName, NamePrefix, StreamName};
use crate::operation::{Operation, Operations};
use crate::principal::{Principal, TokenId};

/// Maximum length of a consumer group or transactional ID in a grant, in bytes.
pub const KAFKA_ID_BYTES_MAX: usize = 255;

/// The kinds of resource other than basins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceKind {
    /// A stream in a basin. The partitions of a topic are streams.
    Stream,
    /// A consumer group in a basin.
    Group,
    /// A transactional ID in a basin.
    TransactionalId,
    /// An access token or another principal.
    Principal,
    /// A named consumer of a subscription in a basin.
    Consumer,
}

impl ResourceKind {
    /// All kinds, in numeric order.
    pub const ALL: [Self; 5] = [Self::Stream, Self::Group, Self::TransactionalId, Self::Principal, Self::Consumer];

    /// Returns the operations that apply to resources of this kind. No operation has two kinds.
    #[must_use]
    pub const fn operations(self) -> Operations {
        use Operation::*;
        const STREAM: Operations = Operations::of(&[
            ListStreams,
            CreateStream,
            DeleteStream,
            GetStreamConfig,
            ReconfigureStream,
            CheckTail,
            Append,
            Read,
            Trim,
            Fence,
            StreamMetrics,
            Restore,
        ]);
        const GROUP: Operations = Operations::of(&[DescribeGroup, ConsumeGroup, DeleteGroup]);
        const TRANSACTION: Operations = Operations::of(&[DescribeTransaction, UseTransaction]);
        const CONSUMER: Operations = Operations::of(&[Consume, ManageConsumers]);
        const PRINCIPAL: Operations = Operations::of(&[
            IssueAccessToken,
            RevokeAccessToken,
            ListAccessTokens,
            ListGrants,
            AlterGrants,
            AlterLimits,
        ]);
        match self {
            Self::Stream => STREAM,
            Self::Group => GROUP,
            Self::TransactionalId => TRANSACTION,
            Self::Principal => PRINCIPAL,
            Self::Consumer => CONSUMER,
        }
    }

    /// Returns the name of one resource, for messages.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Group => "consumer group",
            Self::TransactionalId => "transactional ID",
            Self::Principal => "principal",
            Self::Consumer => "consumer",
        }
    }
}

/// The operations that a grant's basins do not limit.
pub(crate) const OUTSIDE_BASINS: Operations = {
    use Operation::*;
    Operations::of(&[
        IssueAccessToken,
        RevokeAccessToken,
        ListAccessTokens,
        ListLocations,
        GetDefaultLocation,
        SetDefaultLocation,
        ListNetworkPolicies,
        CreateNetworkPolicy,
        GetNetworkPolicy,
        DeleteNetworkPolicy,
        Backup,
        ReadAuditLog,
    ])
};

/// A set of resource names that a grant applies to. An absent set matches no name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceSet {
    /// Matches exactly this name. The empty string matches nothing.
    Exact(Arc<str>),
    /// Matches all names with this prefix. The empty string matches everything.
    Prefix(Arc<str>),
}

impl ResourceSet {
    /// Returns the set of all names.
    #[must_use]
    pub fn all() -> Self {
        Self::Prefix("".into())
    }

    /// Returns the name or the prefix.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) => text,
        }
    }

    /// Returns true if the set matches nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Exact(name) if name.is_empty())
    }

    /// Returns true if the set contains `name`.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.has_all(Names::Exact(name))
    }

    /// Returns true if this set is a subset of `other`.
    #[must_use]
    pub fn is_within(&self, other: &Self) -> bool {
        self.names().is_none_or(|names| other.has_all(names))
    }

    /// Returns the names of the set, unless it is empty.
    pub(crate) fn names(&self) -> Option<Names<'_>> {
        match self {
            Self::Exact(name) => (!name.is_empty()).then_some(Names::Exact(name)),
            Self::Prefix(prefix) => Some(Names::Prefix(prefix)),
        }
    }

    pub(crate) fn has_all(&self, names: Names<'_>) -> bool {
        match (self, names) {
            (Self::Exact(exact), Names::Exact(name)) => !exact.is_empty() && **exact == *name,
            (Self::Prefix(prefix), Names::Exact(text) | Names::Prefix(text)) => text.starts_with(&**prefix),
            // A prefix is never a subset of an exact name, even if the prefix has the maximum name length.
            (Self::Exact(_), Names::Prefix(_)) => false,
        }
    }

    /// Validates the set as basin names.
    ///
    /// # Errors
    ///
    /// Fails if the name or prefix is not valid for a basin.
    pub fn validate_basins(self) -> Result<Self, InvalidName> {
        match &self {
            Self::Exact(name) if name.is_empty() => {}
            Self::Exact(name) => drop(BasinName::try_from(&**name)?),
            Self::Prefix(prefix) => drop(NamePrefix::of_basin(prefix)?),
        }
        Ok(self)
    }

    /// Validates the set as stream names.
    ///
    /// # Errors
    ///
    /// Fails if the name or prefix is not valid for a stream.
    pub fn validate_streams(self) -> Result<Self, InvalidName> {
        match &self {
            Self::Exact(name) if name.is_empty() => {}
            Self::Exact(name) => drop(StreamName::try_from(&**name)?),
            Self::Prefix(prefix) => drop(NamePrefix::of_stream(prefix)?),
        }
        Ok(self)
    }

    /// Validates the set as consumer names.
    ///
    /// # Errors
    ///
    /// Fails if the name or prefix is too long.
    pub fn validate_consumers(self) -> Result<Self, InvalidName> {
        let reason = "a consumer name or prefix must not exceed 128 bytes in length";
        if self.text().len() > CONSUMER_NAME_BYTES_MAX { Err(InvalidName(reason)) } else { Ok(self) }
    }

    /// Validates the set as access token IDs.
    ///
    /// # Errors
    ///
    /// Fails if the ID or prefix is not valid for an access token.
    pub fn validate_tokens(self) -> Result<Self, InvalidName> {
        match &self {
            Self::Exact(id) if id.is_empty() => {}
            Self::Exact(id) => drop(TokenId::try_from(&**id)?),
            Self::Prefix(prefix) => drop(NamePrefix::of_token(prefix)?),
        }
        Ok(self)
    }

    /// Validates the set as consumer groups or transactional IDs.
    ///
    /// # Errors
    ///
    /// Fails if the name or prefix is too long.
    pub fn validate_kafka_ids(self) -> Result<Self, InvalidName> {
        let reason = "a consumer group or transactional ID in a grant must not exceed 255 bytes; use a prefix of it";
        if self.text().len() > KAFKA_ID_BYTES_MAX { Err(InvalidName(reason)) } else { Ok(self) }
    }

    /// Validates the set as principals.
    ///
    /// # Errors
    ///
    /// Fails if the name or prefix is not valid for a principal.
    pub fn validate_principals(self) -> Result<Self, InvalidName> {
        if !self.text().is_empty() {
            Principal::try_from(self.text())?;
        }
        Ok(self)
    }
}

/// The names that a request accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Names<'a> {
    Exact(&'a str),
    /// Every name with this prefix.
    Prefix(&'a str),
}

/// The resources that an operation accesses.
///
/// A part that the target omits is not checked. For example, `read` on a basin asks if any grant has both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AccessTarget<'a> {
    pub(crate) basins: Option<Names<'a>>,
    pub(crate) names: Option<(ResourceKind, Names<'a>)>,
}

impl<'a> AccessTarget<'a> {
    /// Every basin, including future ones.
    pub const ALL_BASINS: Self = Self { basins: Some(Names::Prefix("")), names: None };
    /// Every stream of every basin, including future ones.
    pub const ALL_STREAMS: Self = Self { names: Some((ResourceKind::Stream, Names::Prefix(""))), ..Self::ALL_BASINS };

    /// Returns the target for a basin.
    #[must_use]
    pub fn basin(basin: &'a BasinName) -> Self {
        Self::of(Some(basin), None)
    }

    /// Returns the target for the stream with this full name.
    #[must_use]
    pub fn stream(basin: &'a BasinName, stream: &'a StreamName) -> Self {
        Self::of(Some(basin), Some(stream))
    }

    /// Returns the target for a request that may name a basin, and a stream in it.
    #[must_use]
    pub fn of(basin: Option<&'a BasinName>, stream: Option<&'a StreamName>) -> Self {
        Self {
            basins: basin.map(|basin| Names::Exact(basin.as_str())),
            names: stream.map(|stream| (ResourceKind::Stream, Names::Exact(stream.as_str()))),
        }
    }

    /// Returns the target for a consumer group.
    #[must_use]
    pub fn group(basin: &'a BasinName, id: &'a str) -> Self {
        Self { names: Some((ResourceKind::Group, Names::Exact(id))), ..Self::basin(basin) }
    }

    /// Returns the target for a transactional ID.
    #[must_use]
    pub fn transactional_id(basin: &'a BasinName, id: &'a str) -> Self {
        Self { names: Some((ResourceKind::TransactionalId, Names::Exact(id))), ..Self::basin(basin) }
    }

    /// Returns the target for the consumer with this full name.
    #[must_use]
    pub fn consumer(basin: &'a BasinName, name: &'a str) -> Self {
        Self { names: Some((ResourceKind::Consumer, Names::Exact(name))), ..Self::basin(basin) }
    }

    /// Returns the target for a principal or an access token ID.
    #[must_use]
    pub const fn principal(name: &'a str) -> Self {
        Self { basins: None, names: Some((ResourceKind::Principal, Names::Exact(name))) }
    }

    /// Returns the target for every name that starts with `prefix`.
    #[must_use]
    pub fn prefix(basin: &'a BasinName, kind: ResourceKind, prefix: &'a str) -> Self {
        Self { names: Some((kind, Names::Prefix(prefix))), ..Self::basin(basin) }
    }

    /// Returns this target in all of `basins`.
    #[must_use]
    pub fn in_basins(self, basins: Option<&'a ResourceSet>) -> Self {
        Self { basins: basins.and_then(ResourceSet::names), ..self }
    }

    /// Returns this target for all of `names`.
    #[must_use]
    pub fn with_names(self, kind: ResourceKind, names: Option<&'a ResourceSet>) -> Self {
        Self { names: names.and_then(ResourceSet::names).map(|names| (kind, names)), ..self }
    }

    /// Returns the basins of the target as a set, and its other names with their kind.
    pub(crate) fn to_sets(self) -> (Option<ResourceSet>, Option<(ResourceKind, ResourceSet)>) {
        let to_set = |names: Names<'_>| match names {
            Names::Exact(name) => ResourceSet::Exact(name.into()),
            Names::Prefix(prefix) => ResourceSet::Prefix(prefix.into()),
        };
        (self.basins.map(to_set), self.names.map(|(kind, names)| (kind, to_set(names))))
    }

    /// Returns the operations that apply to the target. No grant permits another one on it.
    pub(crate) fn operations(self) -> Operations {
        let operations = self.names.map_or(Operations::ALL, |(kind, _)| kind.operations());
        if self.basins.is_some() { operations.without(OUTSIDE_BASINS) } else { operations }
    }
}

impl fmt::Display for AccessTarget<'_> {
    /// Writes nothing for the default target.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [self.names.map(|(kind, names)| (kind.noun(), names)), self.basins.map(|names| ("basin", names))];
        for (at, (noun, names)) in parts.into_iter().flatten().enumerate() {
            f.write_str(if at == 0 { "" } else { " in " })?;
            match names {
                // A Kafka client can send a group ID of 32 KiB.
                Names::Exact(name) => write!(f, "{noun} `{name:.512}`")?,
                Names::Prefix("") => write!(f, "every {noun}")?,
                Names::Prefix(prefix) => write!(f, "every {noun} `{prefix:.512}*`")?,
            }
        }
        Ok(())
    }
}
