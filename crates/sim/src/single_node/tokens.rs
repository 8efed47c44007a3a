//! Clients that issue and revoke access tokens, and checks of the tokens published to workers.

use std::sync::Arc;

use engine::event::{LastAdministrator, Op, TokenChange};
use model::{AccessToken, Scope, SecretHash, ShardId, TokenId};

use super::SingleNodeSim;
use super::in_flight::ClientRequestKind;
use crate::violation::{Rule, Violation, violated};

/// Token IDs in use. There are few, so that one ID is issued and revoked concurrently.
const IDS: [&str; 4] = ["a", "b", "c", "d"];

/// Builds a revoke request. All simulated tokens are administrators and no client needs one, so the last may be
/// revoked.
const fn revoke(id: TokenId) -> Op {
    Op::RevokeToken { id, last_administrator: LastAdministrator::Revocable }
}

impl SingleNodeSim {
    pub(super) fn act_on_token(&mut self, client: usize) {
        let id = TokenId::try_from(self.rng.pick(&IDS)).expect("valid");
        // Often a second client uses the same ID concurrently.
        if self.rng.one_in(2) {
            let on_demand_client = self.profile.clients_count;
            self.send_token_request(on_demand_client, id.clone());
        }
        self.send_token_request(client, id);
    }

    fn send_token_request(&mut self, client: usize, id: TokenId) {
        if self.rng.one_in(3) {
            return self.send_request(client, revoke(id.clone()), None, ClientRequestKind::RevokeToken(id));
        }
        let mut secret = [0; 32];
        // Derive a unique secret from the next request token.
        secret[..8].copy_from_slice(&(self.last_token + 1).to_le_bytes());
        let secret = SecretHash(secret);
        let now = {
            let now_us = self.now_us;
            self.nodes[0].now(now_us)
        };
        let expires_at_ms = self.rng.one_in(2).then(|| now.wall_ms + self.rng.below(5000));
        let token = AccessToken { expires_at_ms, ..AccessToken::new(id, secret, Scope::all(), now.wall_ms) };
        // Every second token is issued by a published token, which may be about to be revoked or to expire.
        let issuers = &self.nodes[0].tokens;
        let issuer =
            issuers.values().nth(usize::from(secret.0[0] / 2) % 4).filter(|_| secret.0[0].is_multiple_of(2)).cloned();
        let kind = ClientRequestKind::IssueToken(secret, issuer.as_ref().map(|issuer| issuer.secret));
        self.send_request(client, Op::IssueToken { token: Arc::new(token), issuer }, None, kind);
    }

    pub(super) fn publish_token(
        &mut self,
        node: usize,
        shard: ShardId,
        change: TokenChange,
        since_us: u64,
    ) -> Result<(), Violation> {
        let oracle = &self.nodes[node].shards[usize::from(shard.0)].oracle.basins.tokens;
        match change {
            TokenChange::Put(token) => {
                if !oracle.was_active(&token.secret, since_us) {
                    return violated(
                        Rule::Tokens,
                        format!("token `{}` is published but is not active in the log", token.id),
                    );
                }
                self.nodes[node].tokens.insert(token.id.clone(), token);
            }
            TokenChange::Removed(_) | TokenChange::RemovedAll(_) => {
                if let Some(id) = change.ids().iter().find(|id| !oracle.was_absent(id, since_us)) {
                    return violated(Rule::Tokens, format!("token `{id}` is published as removed but still exists"));
                }
                self.nodes[node].tokens.retain(|id, _| !change.ids().contains(id));
            }
        }
        Ok(())
    }

    /// Checks that the tokens published after recovery match the oracle exactly.
    pub(super) fn audit_tokens(&self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let oracle = self.nodes[node].shards[usize::from(shard.0)].oracle.basins.tokens.all();
        if shard == ShardId(0) && *oracle != self.nodes[node].tokens {
            let message =
                format!("recovered tokens {:?} instead of {:?}", self.nodes[node].tokens.keys(), oracle.keys());
            return violated(Rule::Recovery, message);
        }
        Ok(())
    }
}
