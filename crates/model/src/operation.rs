//! Operations that a grant can permit, individually or in groups.

/// An API operation. The discriminants are persisted. Those up to 24 are defined by the S2 protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
#[allow(missing_docs, reason = "the variant names are self-explanatory")]
pub enum Operation {
    ListBasins = 1,
    CreateBasin = 2,
    DeleteBasin = 3,
    ReconfigureBasin = 4,
    GetBasinConfig = 5,
    IssueAccessToken = 6,
    RevokeAccessToken = 7,
    ListAccessTokens = 8,
    ListStreams = 9,
    CreateStream = 10,
    DeleteStream = 11,
    GetStreamConfig = 12,
    ReconfigureStream = 13,
    CheckTail = 14,
    Append = 15,
    Read = 16,
    Trim = 17,
    Fence = 18,
    AccountMetrics = 19,
    BasinMetrics = 20,
    StreamMetrics = 21,
    ListLocations = 22,
    GetDefaultLocation = 23,
    SetDefaultLocation = 24,
    ListNetworkPolicies = 25,
    CreateNetworkPolicy = 26,
    GetNetworkPolicy = 27,
    DeleteNetworkPolicy = 28,
    DescribeGroup = 29,
    ConsumeGroup = 30,
    DeleteGroup = 31,
    DescribeTransaction = 32,
    UseTransaction = 33,
    ListGrants = 34,
    AlterGrants = 35,
    AlterLimits = 36,
    Backup = 37,
    Restore = 38,
    ReadAuditLog = 39,
    Consume = 40,
    ManageConsumers = 41,
}

impl Operation {
    /// All operations, in numeric order.
    pub const ALL: [Self; 41] = [
        Self::ListBasins,
        Self::CreateBasin,
        Self::DeleteBasin,
        Self::ReconfigureBasin,
        Self::GetBasinConfig,
        Self::IssueAccessToken,
        Self::RevokeAccessToken,
        Self::ListAccessTokens,
        Self::ListStreams,
        Self::CreateStream,
        Self::DeleteStream,
        Self::GetStreamConfig,
        Self::ReconfigureStream,
        Self::CheckTail,
        Self::Append,
        Self::Read,
        Self::Trim,
        Self::Fence,
        Self::AccountMetrics,
        Self::BasinMetrics,
        Self::StreamMetrics,
        Self::ListLocations,
        Self::GetDefaultLocation,
        Self::SetDefaultLocation,
        Self::ListNetworkPolicies,
        Self::CreateNetworkPolicy,
        Self::GetNetworkPolicy,
        Self::DeleteNetworkPolicy,
        Self::DescribeGroup,
        Self::ConsumeGroup,
        Self::DeleteGroup,
        Self::DescribeTransaction,
        Self::UseTransaction,
        Self::ListGrants,
        Self::AlterGrants,
        Self::AlterLimits,
        Self::Backup,
        Self::Restore,
        Self::ReadAuditLog,
        Self::Consume,
        Self::ManageConsumers,
    ];

    /// Returns the name used in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ListBasins => "list-basins",
            Self::CreateBasin => "create-basin",
            Self::DeleteBasin => "delete-basin",
            Self::ReconfigureBasin => "reconfigure-basin",
            Self::GetBasinConfig => "get-basin-config",
            Self::IssueAccessToken => "issue-access-token",
            Self::RevokeAccessToken => "revoke-access-token",
            Self::ListAccessTokens => "list-access-tokens",
            Self::ListStreams => "list-streams",
            Self::CreateStream => "create-stream",
            Self::DeleteStream => "delete-stream",
            Self::GetStreamConfig => "get-stream-config",
            Self::ReconfigureStream => "reconfigure-stream",
            Self::CheckTail => "check-tail",
            Self::Append => "append",
            Self::Read => "read",
            Self::Trim => "trim",
            Self::Fence => "fence",
            Self::AccountMetrics => "account-metrics",
            Self::BasinMetrics => "basin-metrics",
            Self::StreamMetrics => "stream-metrics",
            Self::ListLocations => "list-locations",
            Self::GetDefaultLocation => "get-default-location",
            Self::SetDefaultLocation => "set-default-location",
            Self::ListNetworkPolicies => "list-network-policies",
            Self::CreateNetworkPolicy => "create-network-policy",
            Self::GetNetworkPolicy => "get-network-policy",
            Self::DeleteNetworkPolicy => "delete-network-policy",
            Self::DescribeGroup => "describe-group",
            Self::ConsumeGroup => "consume-group",
            Self::DeleteGroup => "delete-group",
            Self::DescribeTransaction => "describe-transaction",
            Self::UseTransaction => "use-transaction",
            Self::ListGrants => "list-grants",
            Self::AlterGrants => "alter-grants",
            Self::AlterLimits => "alter-limits",
            Self::Backup => "backup",
            Self::Restore => "restore",
            Self::ReadAuditLog => "read-audit-log",
            Self::Consume => "consume",
            Self::ManageConsumers => "manage-consumers",
        }
    }

    /// Returns the operation with this JSON name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|op| op.as_str() == name)
    }

    /// Returns true if a token must have the operation to be an administrator.
    #[must_use]
    pub const fn is_required_of_administrators(self) -> bool {
        self as u8 <= Self::SetDefaultLocation as u8
    }

    /// Returns true if the operation is unknown to S2's clients. It is in no operation group.
    #[must_use]
    pub const fn is_extension(self) -> bool {
        self as u8 > Self::DeleteNetworkPolicy as u8
    }

    const fn bit(self) -> u64 {
        1 << self as u8
    }
}

/// A set of operations: bit `n` is the operation with number `n`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Operations(u64);

impl Operations {
    /// The empty set.
    pub const NONE: Self = Self(0);
    /// All operations.
    pub const ALL: Self = Self::of(&Operation::ALL);
    /// The operations for which [`Operation::is_extension`] is true.
    pub const EXTENSIONS: Self = Self::ALL.without(OpGroups::ALL.operations());

    /// Returns the set of the given operations.
    #[must_use]
    pub const fn of(operations: &[Operation]) -> Self {
        let mut bits = 0;
        let mut at = 0;
        while at < operations.len() {
            bits |= operations[at].bit();
            at += 1;
        }
        Self(bits)
    }

    /// Returns the bit mask, for storage.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.0
    }

    /// Decodes a bit mask. Returns `None` if an unknown bit is set.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Option<Self> {
        if bits & !Self::ALL.0 == 0 { Some(Self(bits)) } else { None }
    }

    /// Returns true if the set contains `operation`.
    #[must_use]
    pub const fn has(self, operation: Operation) -> bool {
        self.0 & operation.bit() != 0
    }

    /// Returns true if the set contains all of `others`.
    #[must_use]
    pub const fn has_all(self, others: Self) -> bool {
        others.0 & !self.0 == 0
    }

    /// Returns the union of both sets.
    #[must_use]
    pub const fn union(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    /// Returns the operations that are in both sets.
    #[must_use]
    pub const fn intersection(self, others: Self) -> Self {
        Self(self.0 & others.0)
    }

    /// Returns the operations that are not in `others`.
    #[must_use]
    pub const fn without(self, others: Self) -> Self {
        Self(self.0 & !others.0)
    }

    /// Returns true if the set is empty.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Iterates over the operations in numeric order.
    pub fn iter(self) -> impl Iterator<Item = Operation> {
        Operation::ALL.into_iter().filter(move |op| self.has(*op))
    }
}

impl FromIterator<Operation> for Operations {
    fn from_iter<I: IntoIterator<Item = Operation>>(operations: I) -> Self {
        Self(operations.into_iter().fold(0, |bits, operation| bits | operation.bit()))
    }
}

/// Read and write permissions for one operation group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadWrite {
    /// Permits the group's read-only operations.
    pub read: bool,
    /// Permits the group's mutating operations.
    pub write: bool,
}

/// Permissions by operation group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OpGroups {
    /// Account-level operations: managing basins, access tokens, network policies and locations.
    pub account: ReadWrite,
    /// Operations within a basin.
    pub basin: ReadWrite,
    /// Operations within a stream.
    pub stream: ReadWrite,
}

impl OpGroups {
    /// All groups.
    pub const ALL: Self = {
        let both = ReadWrite { read: true, write: true };
        Self { account: both, basin: both, stream: both }
    };

    /// Returns the operations that the groups permit.
    #[must_use]
    pub const fn operations(self) -> Operations {
        let mut operations = Operations::NONE;
        let bits = self.bits();
        let mut at = 0;
        while at < GROUPS.len() {
            if bits & (1 << at) != 0 {
                operations = operations.union(Operations::of(GROUPS[at]));
            }
            at += 1;
        }
        operations
    }

    /// Encodes the groups for storage. From the lowest bit: account read, account write, basin read, and so on.
    #[must_use]
    pub const fn bits(self) -> u8 {
        self.account.read as u8
            | (self.account.write as u8) << 1
            | (self.basin.read as u8) << 2
            | (self.basin.write as u8) << 3
            | (self.stream.read as u8) << 4
            | (self.stream.write as u8) << 5
    }

    /// Decodes the result of [`OpGroups::bits`]. Returns `None` if an unknown bit is set.
    #[must_use]
    pub const fn from_bits(bits: u8) -> Option<Self> {
        if bits >> 6 != 0 {
            return None;
        }
        Some(Self {
            account: ReadWrite { read: bits & 1 != 0, write: bits & 2 != 0 },
            basin: ReadWrite { read: bits & 4 != 0, write: bits & 8 != 0 },
            stream: ReadWrite { read: bits & 16 != 0, write: bits & 32 != 0 },
        })
    }
}

/// Operations of each group, in the order of [`OpGroups::bits`].
const GROUPS: [&[Operation]; 6] = {
    use Operation::*;
    [
        &[
            ListBasins,
            ListAccessTokens,
            AccountMetrics,
            ListLocations,
            GetDefaultLocation,
            ListNetworkPolicies,
            GetNetworkPolicy,
        ],
        &[
            CreateBasin,
            DeleteBasin,
            ReconfigureBasin,
            IssueAccessToken,
            RevokeAccessToken,
            SetDefaultLocation,
            CreateNetworkPolicy,
            DeleteNetworkPolicy,
        ],
        &[GetBasinConfig, ListStreams, BasinMetrics],
        &[CreateStream, DeleteStream, ReconfigureStream],
        &[GetStreamConfig, CheckTail, Read, StreamMetrics],
        &[Append, Trim, Fence],
    ]
};
