//! The rule for who may bring a node and a cluster together.
//!
//! The same rule applies to a waiting node that is assigned to a new cluster, and to a member that admits a new node.
//! The caller must authenticate with its node key, and present the proof of the join secret for that key.

use std::net::SocketAddr;

use anyhow::bail;
use peers::channel::{Caller, is_loopback};
use peers::identity::{Fingerprint, JoinSecret};

/// This node's credentials for joining.
#[derive(Debug, Clone)]
pub(crate) struct JoinPolicy {
    secret: Option<JoinSecret>,
    /// True if a caller needs no proof. See [`Self::new`].
    is_open: bool,
}

impl JoinPolicy {
    /// Returns the policy of a waiting node.
    ///
    /// The node is open if it has no secret, listens on loopback, and does not authenticate its clients. Every local
    /// program can then read all data anyway.
    pub(crate) fn new(secret: Option<JoinSecret>, listen_address: SocketAddr, authenticates_clients: bool) -> Self {
        let is_open = secret.is_none() && listen_address.ip().is_loopback() && !authenticates_clients;
        Self { secret, is_open }
    }

    /// Adapts the policy to a member that advertises `address`. Any address but loopback may lead through a proxy.
    pub(crate) fn start_serving(&mut self, address: &str) {
        self.is_open &= is_loopback(address);
    }

    /// Returns true if any program that reaches the node may join its cluster, and so needs no credential at all.
    pub(crate) const fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns the node's proof of the join secret, if it has one.
    pub(crate) fn proof(&self, key: Fingerprint) -> Option<String> {
        self.secret.as_ref().map(|secret| secret.proof(key))
    }

    /// Checks that the caller may be in a cluster with this node, and returns the caller's key.
    ///
    /// # Errors
    ///
    /// A message for the operator, if it may not.
    pub(crate) fn authorize(&self, caller: Caller, proof: Option<&str>) -> anyhow::Result<Fingerprint> {
        // A proof is public, so it counts only from the holder of its key.
        let Caller::Authenticated(key) = caller else { bail!("the caller did not authenticate with a node key") };
        match &self.secret {
            Some(secret) if secret.verifies(key, proof) => Ok(key),
            Some(_) => bail!("the join secret is missing or differs. Use the same --join-secret-file on all nodes"),
            None if self.is_open => Ok(key),
            None => bail!("it requires a join secret, but has none. Use the same --join-secret-file on all nodes"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: Fingerprint = Fingerprint([1; 32]);
    const NEW: Fingerprint = Fingerprint([2; 32]);

    fn policy(secret: Option<JoinSecret>, listen: &str) -> JoinPolicy {
        JoinPolicy::new(secret, listen.parse().unwrap(), false)
    }

    fn is_open(policy: &JoinPolicy) -> bool {
        policy.authorize(Caller::Authenticated(NEW), None).is_ok()
    }

    #[test]
    fn a_proof_admits_only_the_holder_of_its_key() {
        let secret = JoinSecret::new(b"ours");
        let other = JoinSecret::new(b"theirs");
        let proof = secret.proof(NEW);
        let wrong = other.proof(NEW);
        let policy = policy(Some(secret), "127.0.0.1:7070");
        let admits = |caller, proof: &str| policy.authorize(caller, Some(proof)).is_ok();
        assert!(admits(Caller::Authenticated(NEW), &proof) && !admits(Caller::Authenticated(NEW), &wrong));
        assert!(!admits(Caller::Anonymous, &proof) && !admits(Caller::Authenticated(MEMBER), &proof));
        assert!(!is_open(&policy));
    }

    #[test]
    fn without_a_secret_only_a_node_on_loopback_is_open() {
        let admits = |listen| is_open(&policy(None, listen));
        assert_eq!(["127.0.0.1:7070", "0.0.0.0:7070", "10.0.0.5:7070"].map(admits), [true, false, false]);
    }

    #[test]
    fn a_node_that_authenticates_its_clients_needs_a_secret_on_loopback_too() {
        assert!(!is_open(&JoinPolicy::new(None, "127.0.0.1:7070".parse().unwrap(), true)));
    }

    #[test]
    fn a_member_behind_a_proxy_is_not_open() {
        let admits = |address| {
            let mut policy = policy(None, "127.0.0.1:7070");
            policy.start_serving(address);
            is_open(&policy)
        };
        assert!(admits("127.0.0.1:7070") && !admits("10.0.0.5:7070"));
    }
}
