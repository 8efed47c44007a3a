//! Encryption checks: a stream accepts only batches encrypted with its cipher, and returns all others to the worker.

use model::StreamId;
use model::config::Cipher;

use super::SingleNodeSim;
use super::in_flight::PendingClientRequest;
use crate::coverage::CoveragePoint;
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
