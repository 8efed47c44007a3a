//! The rules for who may add a node to a cluster.
//!
//! Both sides must agree. A waiting node accepts a cluster from a caller with its join code. A member accepts a new
//! node on the strength of a member's key, of the node's proof of the join secret, or of the member's own join code.
//! That code lets `millrace cluster init` add the nodes that are not initial members. It expires, because the node
//! prints it to its log.

use std::io;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::bail;
use peers::channel::{Caller, is_loopback};
use peers::identity::{Fingerprint, JoinCode, JoinSecret};

/// This node's credentials for joining.
#[derive(Debug, Clone)]
pub(crate) struct JoinPolicy {
    secret: Option<JoinSecret>,
    /// True if every caller counts as having the node's code. See [`Self::new`].
    is_open: bool,
    /// True if the node is open and also advertises a loopback address. Any other address may lead through a proxy.
    is_always_open: bool,
    /// `None` if the node is open, or is a member whose code admits no nodes.
    code: Option<JoinCode>,
    first_admission_at: OnceLock<Instant>,
}

impl JoinPolicy {
    /// Returns the policy of a waiting node with this key.
    ///
    /// The node is open if it has no secret, listens on loopback, and does not authenticate its clients. Every local
    /// program can then read all data anyway.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub(crate) fn new(
        secret: Option<JoinSecret>,
        listen_address: SocketAddr,
        authenticates_clients: bool,
        key: Fingerprint,
    ) -> io::Result<Self> {
        let is_open = secret.is_none() && listen_address.ip().is_loopback() && !authenticates_clients;
        let code = match &secret {
            Some(secret) => Some(secret.code(key)),
            None if is_open => None,
            None => Some(JoinCode::new(key)?),
        };
        Ok(Self { secret, is_open, is_always_open: is_open, code, first_admission_at: OnceLock::new() })
    }

    /// Adapts the policy to a member that advertises `address`. Its code stays valid only if it `is_alone`, or has just
    /// created its cluster.
    pub(crate) fn start_serving(&mut self, address: &str, is_alone: bool, has_just_bootstrapped: bool) {
        self.is_always_open &= is_loopback(address);
        if has_just_bootstrapped {
            self.record_admission();
        } else if !is_alone {
            self.code = None;
            self.is_open = false;
        }
    }

    /// Starts the lifetime of the code. However a cluster of one grows, the code in its log must not stay valid.
    pub(crate) fn record_admission(&self) {
        self.first_admission_at.get_or_init(Instant::now);
    }

    /// Returns the node's proof of the join secret, if it has one.
    pub(crate) fn proof(&self, key: Fingerprint) -> Option<String> {
        self.secret.as_ref().map(|secret| secret.proof(key))
    }

    /// Returns the node's address as an argument of `millrace cluster init` or `add`.
    pub(crate) fn argument(&self, address: &str) -> String {
        self.code.map_or_else(|| address.to_owned(), |code| format!("{}@{address}", code.to_argument()))
    }

    /// Returns true if a caller with this code may assign a waiting node to a cluster.
    pub(crate) fn accepts_code(&self, presented: Option<&str>) -> bool {
        self.is_open || self.code.zip(presented).is_some_and(|(code, presented)| code.matches(presented))
    }

    /// Checks that a caller who is not a member may add the node with `key`.
    ///
    /// # Errors
    ///
    /// A message for the operator, if it may not.
    pub(crate) fn authorize(
        &self,
        caller: Caller,
        key: Fingerprint,
        proof: Option<&str>,
        code: Option<&str>,
    ) -> anyhow::Result<()> {
        let has_expired = self.first_admission_at.get().is_some_and(|at| at.elapsed() >= CODE_LIFETIME);
        if self.is_always_open || (self.accepts_code(code) && !has_expired) {
            return Ok(());
        }
        match &self.secret {
            // A proof is public, so it counts only from the holder of its key.
            Some(secret) if caller == Caller::Authenticated(key) && secret.verifies(key, proof) => Ok(()),
            Some(_) if proof.is_some() => {
                bail!("the join secret differs. Use the same --join-secret-file on all nodes")
            }
            None if proof.is_some() => bail!(
                "the member has no join secret. Start it with the same --join-secret-file, or use \
                 `millrace cluster add`"
            ),
            Some(_) | None => {
                bail!(
                    "the member's join code is missing, wrong or expired. Use `millrace cluster add`, or --join with \
                     the same --join-secret-file on all nodes"
                )
            }
        }
    }
}

/// The time for which a member's join code admits nodes, from the cluster's creation or the first admission.
const CODE_LIFETIME: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: Fingerprint = Fingerprint([1; 32]);
    const NEW: Fingerprint = Fingerprint([2; 32]);

    fn policy(secret: Option<JoinSecret>, listen: &str) -> JoinPolicy {
        JoinPolicy::new(secret, listen.parse().unwrap(), false, MEMBER).unwrap()
    }

    #[test]
    fn a_proof_admits_only_the_holder_of_its_key() {
        let secret = JoinSecret::new(b"ours");
        let other = JoinSecret::new(b"theirs");
        let proof = secret.proof(NEW);
        let wrong = other.proof(NEW);
        let policy = policy(Some(secret), "127.0.0.1:7070");
        let admits = |caller, proof: &str| policy.authorize(caller, NEW, Some(proof), None).is_ok();
        assert!(admits(Caller::Authenticated(NEW), &proof) && !admits(Caller::Authenticated(NEW), &wrong));
        assert!(!admits(Caller::Anonymous, &proof) && !admits(Caller::Authenticated(MEMBER), &proof));
    }

    #[test]
    fn without_a_secret_only_a_member_on_loopback_is_open() {
        let admits = |listen| policy(None, listen).authorize(Caller::Anonymous, NEW, None, None).is_ok();
        assert_eq!(["127.0.0.1:7070", "0.0.0.0:7070", "10.0.0.5:7070"].map(admits), [true, false, false]);
    }

    #[test]
    fn a_node_that_authenticates_its_clients_needs_its_code_on_loopback_too() {
        let mut policy = JoinPolicy::new(None, "127.0.0.1:7070".parse().unwrap(), true, MEMBER).unwrap();
        let code = policy.code.unwrap().to_string();
        assert!(policy.accepts_code(Some(&code)) && !policy.accepts_code(None));
        policy.start_serving("127.0.0.1:7070", false, true);
        let admits = |code| policy.authorize(Caller::Local, NEW, None, code).is_ok();
        assert!(admits(Some(code.as_str())) && !admits(None));
    }

    #[test]
    fn a_member_behind_a_proxy_is_open_only_while_its_cluster_is_new() {
        let admits = |address, has_just_bootstrapped| {
            let mut policy = policy(None, "127.0.0.1:7070");
            policy.start_serving(address, false, has_just_bootstrapped);
            policy.authorize(Caller::Anonymous, NEW, None, None).is_ok()
        };
        assert!(admits("127.0.0.1:7070", false) && admits("10.0.0.5:7070", true));
        assert!(!admits("10.0.0.5:7070", false));
    }

    #[test]
    fn a_members_code_admits_nodes_only_while_its_cluster_is_new() {
        for (is_alone, has_just_bootstrapped, expected) in
            [(true, false, true), (false, true, true), (false, false, false)]
        {
            let mut policy = policy(None, "10.0.0.5:7070");
            let code = policy.code.unwrap().to_string();
            policy.start_serving("10.0.0.5:7070", is_alone, has_just_bootstrapped);
            assert_eq!(policy.authorize(Caller::Anonymous, NEW, None, Some(&code)).is_ok(), expected);
        }
    }
}
