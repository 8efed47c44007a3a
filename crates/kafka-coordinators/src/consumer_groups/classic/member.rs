//! A member of a classic group.

use bytes::Bytes;

use crate::consumer_groups::limits::truncate_name;
use crate::consumer_groups::request::{JoinRequest, MemberAuthority, MemberIdentity, Protocol};
use crate::consumer_groups::response::MemberDescription;
use crate::consumer_groups::rows::MemberRow;

/// The time for which a new member may wait in its first join, in milliseconds. It cannot send heartbeats yet, so
/// without this limit each retry of a client would leave another member behind.
const FIRST_JOIN_TIMEOUT_MS: u64 = 5 * 60 * 1_000;
/// The memory of a member without its strings and protocols, in bytes.
const MEMBER_OVERHEAD_BYTES: usize = 384;

#[derive(Debug)]
pub(super) struct Member<W> {
    pub(super) instance_id: Option<String>,
    client_id: String,
    client_host: String,
    /// The authority of the latest join.
    pub(super) token: Option<MemberAuthority>,
    session_timeout_ms: u32,
    pub(super) rebalance_timeout_ms: u32,
    pub(super) protocols: Vec<Protocol>,
    /// The last assignment. It is only valid while the group is stable.
    pub(super) assignment: Bytes,
    /// The monotonic time at which the session ends.
    session_deadline_ms: u64,
    /// The monotonic deadline of the first join, until that has completed.
    first_join_deadline_ms: Option<u64>,
    /// True from the end of the join phase until the member's sync.
    pub(super) must_sync: bool,
    pub(super) join_waiter: Option<W>,
    pub(super) sync_waiter: Option<W>,
}

impl<W> Member<W> {
    pub(super) fn new(request: JoinRequest, now_ms: u64) -> Self {
        Self {
            instance_id: request.identity.instance_id,
            token: request.token,
            client_id: truncate_name(&request.client_id).to_owned(),
            client_host: truncate_name(&request.client_host).to_owned(),
            session_timeout_ms: request.session_timeout_ms,
            rebalance_timeout_ms: request.rebalance_timeout_ms,
            protocols: request.protocols,
            assignment: Bytes::new(),
            session_deadline_ms: now_ms + u64::from(request.session_timeout_ms),
            first_join_deadline_ms: Some(now_ms + FIRST_JOIN_TIMEOUT_MS),
            must_sync: false,
            join_waiter: None,
            sync_waiter: None,
        }
    }

    /// Restores a member after a failover, with a whole session ahead of it.
    pub(super) fn from_row(row: MemberRow, now_ms: u64) -> Self {
        let token = row.authority();
        let protocols = if row.protocols.is_empty() {
            vec![Protocol { name: row.protocol_name, metadata: row.metadata }]
        } else {
            row.protocols.into_iter().map(Protocol::from).collect()
        };
        Self {
            instance_id: row.instance_id,
            token,
            client_id: row.client_id,
            client_host: row.client_host,
            session_timeout_ms: row.session_timeout_ms,
            rebalance_timeout_ms: row.rebalance_timeout_ms,
            protocols,
            assignment: row.assignment,
            session_deadline_ms: now_ms + u64::from(row.session_timeout_ms),
            first_join_deadline_ms: None,
            must_sync: false,
            join_waiter: None,
            sync_waiter: None,
        }
    }

    pub(super) fn to_row(&self, protocol: &str) -> MemberRow {
        MemberRow {
            instance_id: self.instance_id.clone(),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            session_timeout_ms: self.session_timeout_ms,
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            protocol_name: protocol.to_owned(),
            metadata: self.metadata(protocol).cloned().unwrap_or_default(),
            assignment: self.assignment.clone(),
            ..MemberRow::of_authority(self.token)
        }
    }

    /// Takes the client's details, timeouts and protocols from a later join.
    pub(super) fn update(&mut self, request: JoinRequest) {
        truncate_name(&request.client_id).clone_into(&mut self.client_id);
        truncate_name(&request.client_host).clone_into(&mut self.client_host);
        self.session_timeout_ms = request.session_timeout_ms;
        self.rebalance_timeout_ms = request.rebalance_timeout_ms;
        self.protocols = request.protocols;
        self.token = request.token;
    }

    pub(super) fn renew_session(&mut self, now_ms: u64) {
        self.session_deadline_ms = now_ms + u64::from(self.session_timeout_ms);
    }

    /// Makes the member part of a new generation, and returns its waiting join.
    pub(super) fn enter_generation(&mut self, now_ms: u64) -> Option<W> {
        self.renew_session(now_ms);
        self.first_join_deadline_ms = None;
        self.must_sync = true;
        self.join_waiter.take()
    }

    /// Returns the monotonic time at which the member expires. A client sends no heartbeats while its request waits.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        let is_waiting = self.join_waiter.is_some() || self.sync_waiter.is_some();
        self.first_join_deadline_ms.or((!is_waiting).then_some(self.session_deadline_ms))
    }

    /// Returns the member's metadata for a protocol, or `None` if the member does not support it.
    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|it| it.name == protocol).map(|it| &it.metadata)
    }

    pub(super) fn identity(&self, id: &str) -> MemberIdentity {
        MemberIdentity { member_id: id.to_owned(), instance_id: self.instance_id.clone() }
    }

    /// Describes the member. `protocol` is the selected protocol if the group is stable.
    pub(super) fn describe(&self, id: &str, protocol: Option<&str>) -> MemberDescription {
        MemberDescription {
            identity: self.identity(id),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            metadata: protocol.and_then(|protocol| self.metadata(protocol)).cloned().unwrap_or_default(),
            assignment: protocol.map(|_| self.assignment.clone()).unwrap_or_default(),
        }
    }

    /// Returns an estimate of the member's memory in bytes.
    pub(super) fn bytes(&self, id: &str) -> usize {
        let client_bytes = self.client_id.len() + self.client_host.len();
        base_bytes(id, self.instance_id.as_deref(), &self.protocols) + client_bytes + self.assignment.len()
    }

    /// Returns the result of [`Self::bytes`] for a new member.
    pub(super) fn bytes_of_request(id: &str, request: &JoinRequest) -> usize {
        let client_bytes = truncate_name(&request.client_id).len() + truncate_name(&request.client_host).len();
        base_bytes(id, request.identity.instance_id.as_deref(), &request.protocols) + client_bytes
    }
}

/// Returns a new member ID in Kafka's form: the instance ID or client ID, a hyphen, and a random UUID.
pub(in crate::consumer_groups) fn new_member_id(request: &JoinRequest) -> String {
    let prefix = truncate_name(request.identity.instance_id.as_ref().unwrap_or(&request.client_id));
    let hex = format!("{:032x}", request.random);
    format!("{prefix}-{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

fn base_bytes(id: &str, instance_id: Option<&str>, protocols: &[Protocol]) -> usize {
    let protocols: usize = protocols.iter().map(Protocol::bytes).sum();
    // The map of instances holds a second copy of both IDs.
    MEMBER_OVERHEAD_BYTES + 2 * (id.len() + instance_id.map_or(0, str::len)) + protocols
}
