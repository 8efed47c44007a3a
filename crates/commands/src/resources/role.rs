//! Roles: the sets of operations that `token issue --role` and `grant add --role` share (docs/guides/access.md).
//!
//! The server knows no roles. The commands send the operations, so a token or grant never changes with a later version.

use model::grant::ResourceKind;
use model::{Operation, Operations};

/// The operations for one kind of daily work. None changes anything outside the names that the user gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Role {
    /// List and read the streams. Consume in the consumer groups and as the consumers that you name
    Reader,
    /// Append to the streams, and fence them. Use the transactional IDs that you name
    Writer,
    /// Read, write and manage the streams, and the consumer groups, consumers and transactional IDs with the same
    /// pattern. Manage the tokens and grants of the principals that you name
    TeamLead,
}

/// Operations, and the patterns of the names in a basin or of the principals to which they apply.
#[derive(Debug, Default)]
pub(super) struct Permissions {
    pub(super) operations: Operations,
    pub(super) streams: Option<String>,
    pub(super) consumers: Option<String>,
    pub(super) groups: Option<String>,
    pub(super) transactional_ids: Option<String>,
    pub(super) principals: Option<String>,
}

impl Permissions {
    /// Adds the operations of `roles`, except those on the kinds of resource that have no pattern.
    pub(super) fn add_roles(&mut self, roles: &[Role]) {
        if roles.contains(&Role::TeamLead) {
            for pattern in [&mut self.consumers, &mut self.groups, &mut self.transactional_ids] {
                *pattern = pattern.take().or_else(|| self.streams.clone());
            }
        }
        let mut added = roles.iter().map(|role| role.operations()).fold(Operations::NONE, Operations::union);
        for (kind, pattern) in [
            (ResourceKind::Consumer, &self.consumers),
            (ResourceKind::Group, &self.groups),
            (ResourceKind::TransactionalId, &self.transactional_ids),
            (ResourceKind::Principal, &self.principals),
        ] {
            if pattern.is_none() {
                added = added.without(kind.operations());
            }
        }
        self.operations = self.operations.union(added);
    }

    /// Returns the names of the operations.
    pub(super) fn operation_names(&self) -> Vec<&'static str> {
        self.operations.iter().map(Operation::as_str).collect()
    }
}

impl Role {
    const fn operations(self) -> Operations {
        use Operation::*;
        // Clients and the console look these up before they read or write.
        const DESCRIBE: Operations = Operations::of(&[ListBasins, GetBasinConfig, GetStreamConfig, CheckTail]);
        const READ: Operations = Operations::of(&[
            Read,
            ListStreams,
            StreamMetrics,
            Consume,
            DescribeGroup,
            ConsumeGroup,
            DescribeTransaction,
        ]);
        const WRITE: Operations = Operations::of(&[Append, Fence, DescribeTransaction, UseTransaction]);
        const MANAGE: Operations =
            Operations::of(&[CreateStream, ReconfigureStream, Trim, DeleteStream, ManageConsumers, DeleteGroup]);
        const DELEGATE: Operations =
            Operations::of(&[IssueAccessToken, ListAccessTokens, RevokeAccessToken, ListGrants, AlterGrants]);
        match self {
            Self::Reader => DESCRIBE.union(READ),
            Self::Writer => DESCRIBE.union(WRITE),
            Self::TeamLead => DESCRIBE.union(READ).union(WRITE).union(MANAGE).union(DELEGATE),
        }
    }
}
