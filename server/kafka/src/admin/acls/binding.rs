//! The translation between Kafka's ACLs and grants.
//!
//! One ACL becomes one stored grant. Its label records the ACL's resource type and operation, because the operations
//! alone do not determine them, and tools such as Terraform must read back exactly what they have created. Any other
//! grant appears as the ACLs that it includes.

use kafka_protocol::messages::create_acls_request::AclCreation;
use model::grant::{GrantIndex, ResourceSet, StoredGrant};
use model::kafka::{ErrorCode, TopicName};
use model::{BasinName, Grant, Operation, Operations, Principal};

use crate::error::KafkaError;
use crate::permissions::AclOperation;

/// The only host of an ACL, and the name that matches all resources.
pub(super) const WILDCARD: &str = "*";
/// The only permission type of an ACL.
pub(super) const ALLOW: i8 = 3;
/// The start of every principal on the wire.
pub(super) const USER_PREFIX: &str = "User:";

/// An ACL that allows an operation from every host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Acl {
    pub(super) resource: Resource,
    pub(super) principal: Principal,
    pub(super) operation: AclOperation,
}

/// The resources of an ACL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Resource {
    pub(super) kind: ResourceType,
    pub(super) name: String,
    pub(super) pattern: PatternType,
}

/// A type of resource, with its number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ResourceType {
    Topic = 2,
    Group = 3,
    Cluster = 4,
    TransactionalId = 5,
}

/// The meaning of a resource name, with its number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PatternType {
    Literal = 3,
    Prefixed = 4,
}

/// An operation on a type of resource, and the operations of its grant.
struct Rule {
    operation: AclOperation,
    /// The name in labels and messages. Labels are stored, so it must never change.
    name: &'static str,
    /// The first one identifies the ACL in other grants. The others add what Kafka's operation includes or implies.
    grants: &'static [Operation],
}

impl Acl {
    /// Parses a requested ACL.
    ///
    /// # Errors
    /// INVALID_REQUEST, with the reason why no grant corresponds to it.
    pub(super) fn parse(request: &AclCreation) -> Result<Self, KafkaError> {
        if request.permission_type != ALLOW {
            return Err(invalid("only ALLOW is supported; instead of a DENY rule, allow a narrower name or prefix"));
        }
        if request.host.as_str() != WILDCARD {
            return Err(invalid("the host must be `*`; to limit addresses, give the access token a network policy"));
        }
        let resource = Resource::parse(request)?;
        let rules = resource.kind.rules();
        let mut operations = rules.iter().map(|rule| rule.operation).chain([AclOperation::All]);
        let operation = operations.find(|operation| *operation as i8 == request.operation).ok_or_else(|| {
            let names: Vec<_> = rules.iter().map(|rule| rule.name).collect();
            invalid(format!("the operation on a {} must be one of: all, {}", resource.kind.name(), names.join(", ")))
        })?;
        Ok(Self { resource, principal: parse_principal(&request.principal)?, operation })
    }

    /// Returns the ACLs that a stored grant gives in a basin.
    pub(super) fn all_of(stored: &StoredGrant, basin: &BasinName) -> Vec<Self> {
        let StoredGrant { principal, grant, label } = stored;
        // `User:*` would stand for every principal.
        if principal.as_str() == WILDCARD || !grant.basins.as_ref().is_some_and(|set| set.has(basin.as_str())) {
            return Vec::new();
        }
        let mut included = Vec::new();
        for resource in ResourceType::ALL.into_iter().filter_map(|kind| Resource::of(kind, grant)) {
            let rules = resource.kind.rules();
            let acl = |operation| Self { resource: resource.clone(), principal: principal.clone(), operation };
            // A client of the HTTP API can write any label, so the label counts only if the grant matches it.
            if label.starts_with(LABEL_PREFIX) {
                let mut candidates = rules.iter().map(|rule| rule.operation).chain([AclOperation::All]).map(acl);
                if let Some(original) = candidates.find(|candidate| candidate.to_grant(basin) == *stored) {
                    return vec![original];
                }
            }
            let is_included = |rule: &&Rule| grant.operations.has(rule.grants[0]) && resource.kind.shows(rule);
            included.extend(rules.iter().filter(is_included).map(|rule| acl(rule.operation)));
        }
        included
    }

    /// Returns true if `acls` in a basin together permit everything that `grant` does.
    pub(super) fn cover(acls: &[Self], basin: &BasinName, grant: &Grant) -> bool {
        let grants: Vec<_> = acls.iter().map(|acl| acl.to_grant(basin).grant).collect();
        GrantIndex::new(&grants).holds(grant)
    }

    /// Returns the grant that stores this ACL of a basin.
    pub(super) fn to_grant(&self, basin: &BasinName) -> StoredGrant {
        let kind = self.resource.kind;
        let is_all = self.operation == AclOperation::All;
        let mut rules = kind.rules().iter().filter(|rule| is_all || rule.operation == self.operation).peekable();
        let name = rules.peek().filter(|_| !is_all).map_or("all", |rule| rule.name);
        let operations: Operations = rules.flat_map(|rule| rule.grants).copied().collect();
        let mut grant =
            Grant { operations, basins: Some(ResourceSet::Exact(basin.as_str().into())), ..Grant::default() };
        let names = Some(self.resource.to_set());
        match kind {
            ResourceType::Topic => grant.streams = names,
            ResourceType::Group => grant.groups = names,
            ResourceType::TransactionalId => grant.transactional_ids = names,
            ResourceType::Cluster => {
                grant.streams = names.clone();
                grant.principals = names;
            }
        }
        let label = format!("{LABEL_PREFIX}{}:{name}", kind.name());
        StoredGrant { principal: self.principal.clone(), grant, label: label.into() }
    }
}

impl Resource {
    fn parse(request: &AclCreation) -> Result<Self, KafkaError> {
        let kind = ResourceType::ALL.into_iter().find(|kind| *kind as i8 == request.resource_type);
        let kind =
            kind.ok_or_else(|| invalid("the resource must be a topic, consumer group, transactional ID or cluster"))?;
        let patterns = [PatternType::Literal, PatternType::Prefixed];
        let pattern = patterns.into_iter().find(|pattern| *pattern as i8 == request.resource_pattern_type);
        let pattern = pattern.ok_or_else(|| invalid("the pattern type must be LITERAL or PREFIXED"))?;
        let resource = Self { kind, name: request.resource_name.to_string(), pattern };
        resource.validate().map_err(invalid)?;
        Ok(resource)
    }

    /// Returns the resources of this type in a grant, if it has any and one pattern describes them.
    fn of(kind: ResourceType, grant: &Grant) -> Option<Self> {
        let set = match kind {
            ResourceType::Topic => grant.streams.as_ref()?,
            ResourceType::Group => grant.groups.as_ref()?,
            ResourceType::TransactionalId => grant.transactional_ids.as_ref()?,
            ResourceType::Cluster => {
                return Some(Self { kind, name: CLUSTER_NAME.to_owned(), pattern: PatternType::Literal });
            }
        };
        let (name, pattern) = match set {
            ResourceSet::Exact(name) => (&**name, PatternType::Literal),
            ResourceSet::Prefix(prefix) if prefix.is_empty() => (WILDCARD, PatternType::Literal),
            ResourceSet::Prefix(prefix) => match prefix.strip_suffix('/').filter(|_| kind == ResourceType::Topic) {
                Some(topic) => (topic, PatternType::Literal),
                None => (&**prefix, PatternType::Prefixed),
            },
        };
        let resource = Self { kind, name: name.to_owned(), pattern };
        (resource.validate().is_ok() && resource.to_set() == *set).then_some(resource)
    }

    fn validate(&self) -> Result<(), &'static str> {
        let is_literal = self.pattern == PatternType::Literal;
        match self.kind {
            _ if self.name.is_empty() => Err("the resource name must not be empty; use `*` for all names"),
            ResourceType::Cluster if !is_literal || self.name != CLUSTER_NAME => {
                Err("the name of the cluster must be the literal `kafka-cluster`")
            }
            // This also refuses a `/`, with which a pattern would select single partitions or other streams.
            ResourceType::Topic if !is_literal || self.name != WILDCARD => {
                TopicName::try_from(self.name.as_str()).map(drop).map_err(|invalid| invalid.0)
            }
            ResourceType::Topic | ResourceType::Group | ResourceType::Cluster | ResourceType::TransactionalId => Ok(()),
        }
    }

    fn to_set(&self) -> ResourceSet {
        match self.pattern {
            PatternType::Prefixed => ResourceSet::Prefix(self.name.as_str().into()),
            PatternType::Literal if self.name == WILDCARD || self.kind == ResourceType::Cluster => ResourceSet::all(),
            PatternType::Literal if self.kind == ResourceType::Topic => {
                ResourceSet::Prefix(format!("{}/", self.name).into())
            }
            PatternType::Literal => ResourceSet::Exact(self.name.as_str().into()),
        }
    }
}

impl ResourceType {
    const ALL: [Self; 4] = [Self::Topic, Self::Group, Self::Cluster, Self::TransactionalId];

    /// Returns the name in labels and messages. Labels are stored, so it must never change.
    const fn name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Group => "group",
            Self::Cluster => "cluster",
            Self::TransactionalId => "transactional-id",
        }
    }

    const fn rules(self) -> &'static [Rule] {
        match self {
            Self::Topic => TOPIC_RULES,
            Self::Group => GROUP_RULES,
            Self::Cluster => CLUSTER_RULES,
            Self::TransactionalId => TRANSACTION_RULES,
        }
    }

    /// Returns true if a grant that was not created as an ACL can appear as this one. The ACLs of its topics already
    /// show what it may create and write.
    fn shows(self, rule: &Rule) -> bool {
        self != Self::Cluster || !matches!(rule.operation, AclOperation::Create | AclOperation::IdempotentWrite)
    }
}

fn parse_principal(principal: &str) -> Result<Principal, KafkaError> {
    match principal.strip_prefix(USER_PREFIX) {
        None => Err(invalid("the principal must have the form `User:NAME`; an OIDC group is `User:oidc-group:NAME`")),
        Some(WILDCARD) => Err(invalid("`User:*` is not supported; create the ACL for each principal")),
        Some(name) => Principal::try_from(name).map_err(|reason| invalid(reason.0)),
    }
}

fn invalid(message: impl Into<String>) -> KafkaError {
    KafkaError::new(ErrorCode::InvalidRequest, message)
}

const fn rule(operation: AclOperation, name: &'static str, grants: &'static [Operation]) -> Rule {
    Rule { operation, name, grants }
}

const LABEL_PREFIX: &str = "kafka-acl:";
const CLUSTER_NAME: &str = "kafka-cluster";

// A stored grant is recognized as an ACL only while its rule has the same operations, so a rule must never change.
const TOPIC_RULES: &[Rule] = {
    use Operation::*;
    &[
        rule(AclOperation::Read, "read", &[Read, CheckTail]),
        rule(AclOperation::Write, "write", &[Append, CheckTail]),
        rule(AclOperation::Create, "create", &[CreateStream]),
        rule(AclOperation::Delete, "delete", &[DeleteStream, Trim, CheckTail]),
        rule(AclOperation::Alter, "alter", &[CreateStream, CheckTail]),
        rule(AclOperation::Describe, "describe", &[CheckTail]),
        rule(AclOperation::DescribeConfigs, "describe-configs", &[GetStreamConfig]),
        rule(AclOperation::AlterConfigs, "alter-configs", &[ReconfigureStream, GetStreamConfig]),
    ]
};
const GROUP_RULES: &[Rule] = &[
    rule(AclOperation::Read, "read", &[Operation::ConsumeGroup]),
    rule(AclOperation::Delete, "delete", &[Operation::DeleteGroup]),
    rule(AclOperation::Describe, "describe", &[Operation::DescribeGroup]),
];
const TRANSACTION_RULES: &[Rule] = &[
    rule(AclOperation::Write, "write", &[Operation::UseTransaction]),
    rule(AclOperation::Describe, "describe", &[Operation::DescribeTransaction]),
];
const CLUSTER_RULES: &[Rule] = {
    use Operation::*;
    &[
        rule(AclOperation::Create, "create", &[CreateStream]),
        rule(AclOperation::Alter, "alter", &[AlterGrants, ListGrants, StreamMetrics]),
        rule(AclOperation::Describe, "describe", &[ListGrants, StreamMetrics]),
        rule(AclOperation::DescribeConfigs, "describe-configs", &[GetBasinConfig]),
        rule(AclOperation::AlterConfigs, "alter-configs", &[ReconfigureBasin, GetBasinConfig]),
        // Every producer may be idempotent, as in Kafka since 2.8. Older tools still create this ACL, and a grant needs
        // an operation, so it has one that reveals only the name of the client's own basin.
        rule(AclOperation::IdempotentWrite, "idempotent-write", &[ListBasins]),
    ]
};

#[cfg(test)]
mod tests {
    use model::StreamName;
    use model::grant::AccessTarget;

    use super::*;

    fn basin() -> BasinName {
        BasinName::try_from("kafka-topics").unwrap()
    }

    fn parse(resource_type: i8, name: &'static str, pattern: i8, operation: i8) -> Result<Acl, KafkaError> {
        let request = AclCreation::default()
            .with_resource_type(resource_type)
            .with_resource_name(name.into())
            .with_resource_pattern_type(pattern)
            .with_principal("User:alice".into())
            .with_host(WILDCARD.into())
            .with_operation(operation)
            .with_permission_type(ALLOW);
        Acl::parse(&request)
    }

    #[test]
    fn every_accepted_acl_has_a_valid_grant_that_reads_back_as_exactly_that_acl() {
        let other_basin = BasinName::try_from("other-basin").unwrap();
        let mut count = 0;
        for (resource_type, pattern) in (0..8).flat_map(|kind| (0..6).map(move |pattern| (kind, pattern))) {
            for name in ["orders", "orders/", "", WILDCARD, CLUSTER_NAME] {
                for acl in (0..16).filter_map(|operation| parse(resource_type, name, pattern, operation).ok()) {
                    let stored = acl.to_grant(&basin());
                    assert_eq!(stored.grant.validate(), Ok(()), "{acl:?}");
                    assert!(Acl::all_of(&stored, &other_basin).is_empty());
                    assert!(Acl::cover(std::slice::from_ref(&acl), &basin(), &stored.grant));
                    assert_eq!(Acl::all_of(&stored, &basin()), [acl]);
                    count += 1;
                }
            }
        }
        // The patterns of each resource type, times its operations.
        assert_eq!(count, 5 * 9 + 8 * 4 + 8 * 3 + 7);
    }

    #[test]
    fn a_literal_topic_covers_only_its_own_partitions() {
        let basin = basin();
        let grant = parse(2, "orders", 3, 3).unwrap().to_grant(&basin).grant;
        let may_read = |name: &str| {
            let stream = StreamName::try_from(name).unwrap();
            grant.operations_on(AccessTarget::stream(&basin, &stream)).has(Operation::Read)
        };
        assert_eq!(["orders/0", "orders/17", "orders2/0", "orders"].map(may_read), [true, true, false, false]);
    }

    #[test]
    fn a_label_does_not_hide_further_operations() {
        let mut stored = parse(2, "orders", 3, 8).unwrap().to_grant(&basin());
        stored.grant.operations = Operations::of(&[Operation::CheckTail, Operation::Append, Operation::Fence]);
        let acls = Acl::all_of(&stored, &basin());
        assert_eq!(acls, [4, 8].map(|operation| parse(2, "orders", 3, operation).unwrap()));
        assert!(!Acl::cover(&acls, &basin(), &stored.grant));
    }
}
