//! Encryption checks: a stream accepts only batches encrypted with its cipher, and returns all others to the worker.
//! It rejects every key but its first.

use model::StreamId;
use model::config::Cipher;
use model::key_check::KeyRule;

use super::SingleNodeSim;
use super::in_flight::PendingClientRequest;
use crate::coverage::CoveragePoint;
use crate::payload;
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Checks that a reported stream is durable and has the cipher that it was created with.
    pub(super) fn check_cipher(
        &self,
        node: usize,
        pending: &PendingClientRequest,
        id: StreamId,
        cipher: Option<Cipher>,
    ) -> Result<(), Violation> {
        let (group, request_target) = self.group_and_target(node, pending);
        match group.stream_or_removed(id) {
            Some(stream) if stream.cipher != cipher => {
                let message = format!(
                    "stream `{}` has cipher {:?} but was reported with {cipher:?}",
                    request_target.stream, stream.cipher
                );
                violated(Rule::Encrypted, message)
            }
            Some(_) => Ok(()),
            None => violated(
                Rule::AckedIsDurable,
                format!("stream `{}` was reported before it was durable", request_target.stream),
            ),
        }
    }

    /// Checks that a stream of this name durably has another key than the rejected attempt.
    pub(super) fn check_wrong_key(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
    ) -> Result<(), Violation> {
        self.coverage.point(CoveragePoint::OtherKey);
        let (group, request_target) = self.group_and_target(node, pending);
        let name_history = group.name(request_target.basin, &request_target.stream).cloned().unwrap_or_default();
        let ids = name_history.current.into_iter().chain(name_history.former.iter().copied());
        let mut rules = ids.filter_map(|id| group.stream_or_removed(id)).map(|stream| stream.key_rule);
        if rules.any(|rule| matches!(rule, KeyRule::Only(check) if check != payload::key_check(token))) {
            return Ok(());
        }
        violated(Rule::Encrypted, format!("the key of append {token} was rejected, but no other key is durable"))
    }

    /// Checks that a returned batch really had the wrong cipher and is not in the log.
    pub(super) fn check_cipher_mismatch(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
        cipher: Option<Cipher>,
        id: StreamId,
        wanted: Option<Cipher>,
    ) -> Result<(), Violation> {
        self.coverage.point(CoveragePoint::OtherCipher);
        if let Some((_, first)) = self.attempts.reject(token).and_then(|sent| sent.log_position) {
            return violated(Rule::SentOnce, format!("append {token} was returned but is in the log at {first}"));
        }
        if cipher == wanted {
            return violated(
                Rule::Encrypted,
                format!("append {token} was returned although its cipher {cipher:?} is correct"),
            );
        }
        self.check_cipher(node, pending, id, wanted)
    }
}
