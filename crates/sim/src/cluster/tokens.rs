//! Access tokens issued and revoked through random nodes, and their visibility to each node's workers.
//!
//! The node that acknowledges a change must already have published it. Any other node must publish it after a read
//! barrier, which also renews its token lease. A revocation does not wait for every node, and a node that it skips must
//! not accept the token any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::event::{LastAdministrator, Op, Reply, TokenChange};
use engine::metadata::token_lease::{LEASE_MS, Leaseholders, may_renew};
use model::{AccessToken, Failure, GroupId, Scope, SecretHash, TokenId};

use super::process::Process;
use super::worker::Destination;
use super::{Actor, Cluster, PendingClusterRequest};
use crate::violation::{ScenarioViolation, violation};

/// Acknowledged token changes, each with its acknowledgement time. IDs are never reused.
#[derive(Debug, Default)]
pub(super) struct TokenHistory {
    active: BTreeMap<TokenId, u64>,
    revoked: BTreeMap<TokenId, u64>,
    /// The nodes for which a revocation waits.
    leaseholders: Leaseholders,
}

/// An in-flight token operation.
#[derive(Debug)]
pub(super) enum PendingTokenOp {
    Issue(TokenId),
    Revoke(TokenId),
    /// The two requests of a read barrier, with its start time.
    LastEntry(u64),
    CatchUp(u64),
}

impl Cluster {
    /// Starts a read barrier on a random node, and sometimes changes a token.
    pub(super) fn drive_tokens(&mut self) {
        if !self.has_faults {
            return;
        }
        let after_us = self.rng.delay_us(INTERVAL_US);
        self.schedule_actor(Actor::TokenIssuer, after_us);
        self.tokens.leaseholders.update(&self.oracle.map, self.now_us / 1000);
        if let Some(node) = self.any_running_node() {
            let (barrier, op) = (PendingTokenOp::LastEntry(self.now_us), Op::AppliedIndex { group: GroupId::METADATA });
            self.send_token_request(node, Destination::Leader, barrier, op);
        }
        let node = self.presumed_leader(GroupId::METADATA);
        if self.is_running(node) && self.rng.one_in(2) {
            let (change, op) = self.next_token_change();
            self.send_token_request(node, Destination::Local(None), change, op);
        }
    }

    fn next_token_change(&mut self) -> (PendingTokenOp, Op) {
        let count = self.tokens.active.len();
        let revoked =
            if count > TOKENS_MAX { self.tokens.active.keys().nth(self.rng.index(count)).cloned() } else { None };
        if let Some(id) = revoked {
            // The token may disappear at any time from now on.
            self.tokens.active.remove(&id);
            let op = Op::RevokeToken { id: id.clone(), last_administrator: LastAdministrator::Revocable };
            return (PendingTokenOp::Revoke(id), op);
        }
        self.last_token += 1;
        let id = TokenId::try_from(format!("k{}", self.last_token).as_str()).expect("valid");
        let token = AccessToken::new(id.clone(), SecretHash([0; 32]), Scope::default(), 0);
        (PendingTokenOp::Issue(id), Op::IssueToken { token: Arc::new(token), issuer: None })
    }

    fn send_token_request(&mut self, node: usize, destination: Destination, pending_op: PendingTokenOp, op: Op) {
        let token = self.next_token(node);
        self.pending.insert(token, PendingClusterRequest::Token(pending_op));
        self.submit_to(node, destination, token, op);
    }

    pub(super) fn on_token_reply(
        &mut self,
        node: usize,
        pending_op: PendingTokenOp,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        let now_us = self.now_us;
        match (pending_op, reply) {
            (_, Reply::Failed(Failure::Unavailable(_))) => return Ok(()),
            (PendingTokenOp::Issue(id), Reply::Done) => drop(self.tokens.active.insert(id, now_us)),
            (PendingTokenOp::Revoke(id), Reply::Done) => {
                self.check_skipped_nodes(&id)?;
                self.tokens.revoked.insert(id, now_us);
            }
            (PendingTokenOp::LastEntry(since_us), Reply::Applied(index)) => {
                let op = Op::AwaitApplied { group: GroupId::METADATA, index };
                self.send_token_request(node, Destination::Local(None), PendingTokenOp::CatchUp(since_us), op);
                return Ok(());
            }
            (PendingTokenOp::CatchUp(since_us), Reply::Done) => {
                self.renew_token_lease(node, since_us);
                return self.check_tokens(node, since_us);
            }
            (pending_op, reply) => return Err(violation!("unexpected reply to {pending_op:?}: {reply:?}")),
        }
        self.check_tokens(node, now_us)
    }

    /// Renews a node's lease after a barrier that began at `since_us`.
    fn renew_token_lease(&mut self, node: usize, since_us: u64) {
        let id = self.nodes[node].id();
        let Process { agent, worker, lease_until_us, .. } = self.process(node);
        if agent.as_ref().is_none_or(|task| task.merged_us < since_us) && may_renew(&worker.routing.map, id) {
            *lease_until_us = (*lease_until_us).max(since_us + LEASE_MS * 1000);
        }
    }

    /// Verifies that no node for which a revocation does not wait still accepts the token.
    fn check_skipped_nodes(&mut self, id: &TokenId) -> Result<(), ScenarioViolation> {
        let awaited = self.tokens.leaseholders.update(&self.oracle.map, self.now_us / 1000);
        let accepts = |process: &Process| process.lease_until_us > self.now_us && process.tokens.contains(id);
        match self.nodes.iter().position(|it| !awaited.contains(&it.id()) && it.process.as_ref().is_some_and(accepts)) {
            Some(node) => Err(violation!("the revocation of token {id} skips node {node}, which still accepts it")),
            None => Ok(()),
        }
    }

    /// Verifies that a node has published all token changes acknowledged by `up_to_us`.
    fn check_tokens(&self, node: usize, up_to_us: u64) -> Result<(), ScenarioViolation> {
        let Some(Process { tokens: published, .. }) = &self.nodes[node].process else { return Ok(()) };
        let find_mismatch = |tokens: &BTreeMap<TokenId, u64>, is_published: bool| {
            let mut known = tokens.iter().filter(|(_, at_us)| **at_us <= up_to_us);
            known.find(|(id, _)| published.contains(*id) != is_published).map(|(id, _)| id.clone())
        };
        if let Some(id) = find_mismatch(&self.tokens.revoked, false) {
            return Err(violation!("node {node} still publishes token {id}, which was revoked"));
        }
        find_mismatch(&self.tokens.active, true)
            .map_or(Ok(()), |id| Err(violation!("node {node} has not published token {id}")))
    }

    /// Applies a change to the tokens that a node's workers see.
    pub(super) fn publish_token(&mut self, node: usize, change: TokenChange) {
        let published = &mut self.process(node).tokens;
        match change {
            TokenChange::Put(token) => drop(published.insert(token.id.clone())),
            TokenChange::Removed(id) => drop(published.remove(&id)),
        }
    }
}

/// Number of active tokens above which some are revoked.
const TOKENS_MAX: usize = 2;
const INTERVAL_US: u64 = 100_000;
