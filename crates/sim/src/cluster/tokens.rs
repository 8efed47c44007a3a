//! Access tokens issued and revoked through random nodes, and their visibility to each node's workers.
//!
//! The node that acknowledges a change must already have published it. Any other node must publish it after catching
//! up: it queries the last acknowledged entry and waits until it has applied that entry, as workers do before they
//! reject an unknown token.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::event::{LastAdministrator, Op, Reply, TokenChange};
use model::{AccessToken, Failure, GroupId, Scope, SecretHash, TokenId};

use super::clients::THINK_US;
use super::{Actor, Cluster, PendingClusterRequest};
use crate::violation::{ScenarioViolation, violation};

/// Acknowledged token changes, each with its acknowledgement time. IDs are never reused.
#[derive(Debug, Default)]
pub(super) struct TokenHistory {
    is_request_in_flight: bool,
    active: BTreeMap<TokenId, u64>,
    revoked: BTreeMap<TokenId, u64>,
}

/// An in-flight token operation.
#[derive(Debug)]
pub(super) enum PendingTokenOp {
    Issue(TokenId),
    Revoke(TokenId),
    /// Query for the last entry, followed by `CatchUp` on another node. Both carry the start time.
    LastEntry(u64),
    CatchUp(u64),
}

impl Cluster {
    pub(super) fn drive_tokens(&mut self) {
        let after_us = self.rng.delay_us(5 * THINK_US);
        self.schedule_actor(Actor::TokenIssuer, after_us);
        let node = self.rng.index(self.nodes.len());
        if !self.has_faults || self.tokens.is_request_in_flight || self.nodes[node].shard.is_none() {
            return;
        }
        let count = self.tokens.active.len();
        let revoked =
            if count > TOKENS_MAX { self.tokens.active.keys().nth(self.rng.index(count)).cloned() } else { None };
        if self.rng.one_in(2) {
            let op = Op::AppliedIndex { group: GroupId::METADATA };
            self.send_token_request(node, PendingTokenOp::LastEntry(self.now_us), op);
        } else if let Some(id) = revoked {
            // The token may disappear at any time from now on.
            self.tokens.active.remove(&id);
            let op = Op::RevokeToken { id: id.clone(), last_administrator: LastAdministrator::Revocable };
            self.send_token_request(node, PendingTokenOp::Revoke(id), op);
        } else {
            self.last_token += 1;
            let id = TokenId::try_from(format!("k{}", self.last_token).as_str()).expect("valid");
            let token = AccessToken::new(id.clone(), SecretHash([0; 32]), Scope::default(), 0);
            self.send_token_request(
                node,
                PendingTokenOp::Issue(id),
                Op::IssueToken { token: Arc::new(token), issuer: None },
            );
        }
    }

    fn send_token_request(&mut self, node: usize, pending_op: PendingTokenOp, op: Op) {
        self.tokens.is_request_in_flight = true;
        let token = self.next_token(node);
        self.pending.insert(token, PendingClusterRequest::Token(pending_op));
        self.send_request(node, token, op);
    }

    pub(super) fn on_token_reply_lost(&mut self) {
        self.tokens.is_request_in_flight = false;
    }

    pub(super) fn on_token_reply(
        &mut self,
        node: usize,
        pending_op: PendingTokenOp,
        reply: Reply,
    ) -> Result<(), ScenarioViolation> {
        self.tokens.is_request_in_flight = false;
        let now_us = self.now_us;
        match (pending_op, reply) {
            (_, Reply::Failed(Failure::Unavailable(_))) => return Ok(()),
            (PendingTokenOp::Issue(id), Reply::Done) => drop(self.tokens.active.insert(id, now_us)),
            (PendingTokenOp::Revoke(id), Reply::Done) => drop(self.tokens.revoked.insert(id, now_us)),
            (PendingTokenOp::LastEntry(since_us), Reply::Applied(index)) => {
                let other = self.rng.index(self.nodes.len());
                if self.nodes[other].shard.is_some() {
                    let op = Op::AwaitApplied { group: GroupId::METADATA, index };
                    self.send_token_request(other, PendingTokenOp::CatchUp(since_us), op);
                }
                return Ok(());
            }
            (PendingTokenOp::CatchUp(since_us), Reply::Done) => return self.check_tokens(node, since_us),
            (pending_op, reply) => return Err(violation!("unexpected reply to {pending_op:?}: {reply:?}")),
        }
        self.check_tokens(node, now_us)
    }

    /// Verifies that a node has published all token changes acknowledged by `up_to_us`.
    fn check_tokens(&self, node: usize, up_to_us: u64) -> Result<(), ScenarioViolation> {
        let published = &self.nodes[node].tokens;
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
        let published = &mut self.nodes[node].tokens;
        match change {
            TokenChange::Put(token) => drop(published.insert(token.id.clone())),
            TokenChange::Removed(id) => drop(published.remove(&id)),
        }
    }
}

/// Number of active tokens above which some are revoked.
const TOKENS_MAX: usize = 2;
