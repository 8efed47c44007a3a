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
use super::{Asked, Broken, Cluster, Who};

/// Acknowledged token changes, each with its acknowledgement time. IDs are never reused.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    is_asking: bool,
    in_force: BTreeMap<TokenId, u64>,
    revoked: BTreeMap<TokenId, u64>,
}

/// An in-flight token operation.
#[derive(Debug)]
pub(super) enum TokenWish {
    Issue(TokenId),
    Revoke(TokenId),
    /// Query for the last entry, followed by `CatchUp` on another node. Both carry the start time.
    LastEntry(u64),
    CatchUp(u64),
}

impl Cluster {
    pub(super) fn drive_tokens(&mut self) {
        let after_us = self.rng.after(5 * THINK_US);
        self.act_again(Who::Issuer, after_us);
        let node = self.rng.at(self.nodes.len());
        if !self.has_faults || self.tokens.is_asking || self.nodes[node].shard.is_none() {
            return;
        }
        let count = self.tokens.in_force.len();
        let revoked =
            if count > TOKENS_MAX { self.tokens.in_force.keys().nth(self.rng.at(count)).cloned() } else { None };
        if self.rng.one_in(2) {
            let op = Op::AppliedIndex { group: GroupId::METADATA };
            self.ask_of_tokens(node, TokenWish::LastEntry(self.now_us), op);
        } else if let Some(id) = revoked {
            // The token may disappear at any time from now on.
            self.tokens.in_force.remove(&id);
            let op = Op::RevokeToken { id: id.clone(), last_administrator: LastAdministrator::MayGo };
            self.ask_of_tokens(node, TokenWish::Revoke(id), op);
        } else {
            self.last_token += 1;
            let id = TokenId::try_from(format!("k{}", self.last_token).as_str()).expect("valid");
            let token = AccessToken {
                id: id.clone(),
                secret: SecretHash([0; 32]),
                expires_at_ms: None,
                expires_sub_ns: 0,
                auto_prefix_streams: false,
                scope: Scope::default(),
                created_at_ms: 0,
            };
            self.ask_of_tokens(node, TokenWish::Issue(id), Op::IssueToken { token: Arc::new(token), issuer: None });
        }
    }

    fn ask_of_tokens(&mut self, node: usize, wish: TokenWish, op: Op) {
        self.tokens.is_asking = true;
        let token = self.token(node);
        self.pending.insert(token, Asked::Token(wish));
        self.ask(node, token, op);
    }

    pub(super) fn tokens_unheard(&mut self) {
        self.tokens.is_asking = false;
    }

    pub(super) fn tokens_answered(&mut self, node: usize, wish: TokenWish, reply: Reply) -> Result<(), Broken> {
        self.tokens.is_asking = false;
        let now_us = self.now_us;
        match (wish, reply) {
            (_, Reply::Failed(Failure::Unavailable(_))) => return Ok(()),
            (TokenWish::Issue(id), Reply::Done) => drop(self.tokens.in_force.insert(id, now_us)),
            (TokenWish::Revoke(id), Reply::Done) => drop(self.tokens.revoked.insert(id, now_us)),
            (TokenWish::LastEntry(since_us), Reply::Applied(index)) => {
                let other = self.rng.at(self.nodes.len());
                if self.nodes[other].shard.is_some() {
                    let op = Op::AwaitApplied { group: GroupId::METADATA, index };
                    self.ask_of_tokens(other, TokenWish::CatchUp(since_us), op);
                }
                return Ok(());
            }
            (TokenWish::CatchUp(since_us), Reply::Done) => return self.check_tokens(node, since_us),
            (wish, reply) => return Err(format!("unexpected reply to {wish:?}: {reply:?}")),
        }
        self.check_tokens(node, now_us)
    }

    /// Verifies that a node has published all token changes acknowledged by `up_to_us`.
    fn check_tokens(&self, node: usize, up_to_us: u64) -> Result<(), Broken> {
        let shown = &self.nodes[node].tokens;
        let told = |tokens: &BTreeMap<TokenId, u64>, is_shown: bool| {
            let mut known = tokens.iter().filter(|(_, at_us)| **at_us <= up_to_us);
            known.find(|(id, _)| shown.contains(*id) != is_shown).map(|(id, _)| id.clone())
        };
        if let Some(id) = told(&self.tokens.revoked, false) {
            return Err(format!("node {node} still publishes token {id}, which was revoked"));
        }
        told(&self.tokens.in_force, true).map_or(Ok(()), |id| Err(format!("node {node} has not published token {id}")))
    }

    /// Applies a change to the tokens that a node's workers see.
    pub(super) fn show_token(&mut self, node: usize, change: TokenChange) {
        let shown = &mut self.nodes[node].tokens;
        match change {
            TokenChange::Put(token) => drop(shown.insert(token.id.clone())),
            TokenChange::Removed(id) => drop(shown.remove(&id)),
        }
    }
}

/// Number of active tokens above which some are revoked.
const TOKENS_MAX: usize = 2;
