//! Access tokens issued and revoked through random nodes, and their visibility to each node's workers.
//!
//! The node that acknowledges a change must already have published it, and every change that was acknowledged before
//! the request started. It may lack later ones, because a deposed leader replies when it applies its own entry. Any
//! other node must publish a change after a read barrier, which also renews its token lease. A revocation does not wait
//! for every node, and a node that it skips must not accept the token any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::event::{LastAdministrator, Op, Reply, TokenChange};
use engine::metadata::token_lease::{LEASE_MS, Leaseholders, may_renew};
use model::{AccessToken, Failure, GroupId, Scope, SecretHash, TokenId};

use super::process::Process;
use super::worker::Destination;
use super::{Actor, Cluster, PendingClusterRequest};
use crate::rewind::Marks;
use crate::violation::{ScenarioViolation, violation};

/// Acknowledged token changes, each with its acknowledgement time. IDs are never reused.
#[derive(Default)]
pub(super) struct TokenHistory {
    active: BTreeMap<TokenId, u64>,
    revoked: BTreeMap<TokenId, u64>,
    /// The nodes for which a revocation waits.
    leaseholders: Leaseholders,
    /// The times of the marks, in microseconds.
    marked_us: Marks<u64>,
}

impl TokenHistory {
    pub(super) fn mark(&mut self, written_index: u64, now_us: u64) {
        self.marked_us.push(written_index, now_us);
    }

    /// Forgets the changes that group 0 may have made after an entry.
    pub(super) fn rewind(&mut self, index: u64) {
        let kept_us = self.marked_us.rewind(index).copied().unwrap_or(0);
        self.active.retain(|_, at_us| *at_us < kept_us);
        self.revoked.retain(|_, at_us| *at_us < kept_us);
        self.leaseholders = Leaseholders::default();
    }
}

/// An in-flight token operation, with its start time in microseconds.
#[derive(Debug)]
pub(super) enum PendingTokenOp {
    Issue(TokenId, u64),
    Revoke(TokenId, u64),
    /// The two requests of a read barrier.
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
            let barrier = PendingTokenOp::LastEntry(self.now_us);
            let op = Op::AppliedIndex { group: GroupId::METADATA };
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
            return (PendingTokenOp::Revoke(id, self.now_us), op);
        }
        self.last_token += 1;
        let id = TokenId::try_from(format!("k{}", self.last_token).as_str()).expect("valid");
        let token = AccessToken::new(id.clone(), SecretHash([0; 32]), Scope::default(), 0);
        (PendingTokenOp::Issue(id, self.now_us), Op::IssueToken { token: Arc::new(token), issuer: None })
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
            (_, Reply::Failed(Failure::Unavailable(_))) => Ok(()),
            (PendingTokenOp::Issue(id, since_us), Reply::Done) => {
                self.check_published(node, &id, true)?;
                self.tokens.active.insert(id, now_us);
                self.check_tokens(node, since_us)
            }
            (PendingTokenOp::Revoke(id, since_us), Reply::Done) => {
                self.check_published(node, &id, false)?;
                self.check_skipped_nodes(&id)?;
                self.tokens.revoked.insert(id, now_us);
                self.check_tokens(node, since_us)
            }
            (PendingTokenOp::LastEntry(since_us), Reply::Applied(index)) => {
                let op = Op::AwaitApplied { group: GroupId::METADATA, index };
                self.send_token_request(node, Destination::Local(None), PendingTokenOp::CatchUp(since_us), op);
                Ok(())
            }
            (PendingTokenOp::CatchUp(since_us), Reply::Done) => {
                self.renew_token_lease(node, since_us);
                self.check_tokens(node, since_us)
            }
            (pending_op, reply) => Err(violation!("unexpected reply to {pending_op:?}: {reply:?}")),
        }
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
        for (tokens, is_active) in [(&self.tokens.revoked, false), (&self.tokens.active, true)] {
            let mut known = tokens.iter().filter(|(_, at_us)| **at_us <= up_to_us);
            known.try_for_each(|(id, _)| self.check_published(node, id, is_active))?;
        }
        Ok(())
    }

    /// Verifies that a node publishes a token if, and only if, it is active.
    fn check_published(&self, node: usize, id: &TokenId, is_active: bool) -> Result<(), ScenarioViolation> {
        let Some(process) = &self.nodes[node].process else { return Ok(()) };
        match (is_active, process.tokens.contains(id)) {
            (true, false) => Err(violation!("node {node} has not published token {id}")),
            (false, true) => Err(violation!("node {node} still publishes token {id}, which was revoked")),
            (true, true) | (false, false) => Ok(()),
        }
    }

    /// Applies a change to the tokens that a node's workers see.
    pub(super) fn publish_token(&mut self, node: usize, change: TokenChange) {
        let published = &mut self.process(node).tokens;
        match change {
            TokenChange::Put(token) => drop(published.insert(token.id.clone())),
            TokenChange::Removed(_) | TokenChange::RemovedAll(_) => published.retain(|id| !change.ids().contains(id)),
        }
    }
}

/// Number of active tokens above which some are revoked.
const TOKENS_MAX: usize = 2;
const INTERVAL_US: u64 = 100_000;
