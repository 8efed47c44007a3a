//! Encryption checks: a stream accepts only batches encrypted with its cipher, and returns all others to the worker.

use model::StreamId;
use model::config::Cipher;

use super::World;
use super::asked::Pending;
use crate::coverage::Point;
use crate::violation::{Rule, Violation, broken};

impl World {
    /// Checks that a reported stream is durable and has the cipher that it was created with.
    pub(super) fn judge_cipher(
        &self,
        node: usize,
        pending: &Pending,
        id: StreamId,
        cipher: Option<Cipher>,
    ) -> Result<(), Violation> {
        let (group, named) = self.named(node, pending);
        match group.stream_or_gone(id) {
            Some(stream) if stream.cipher != cipher => {
                let what = format!("stream `{}` has cipher {:?} but was reported with {cipher:?}", named.stream, stream.cipher);
                broken(Rule::Sealed, what)
            }
            Some(_) => Ok(()),
            None => broken(Rule::AckedIsDurable, format!("stream `{}` was reported before it was durable", named.stream)),
        }
    }

    /// Checks that a returned batch really had the wrong cipher and is not in the log.
    pub(super) fn judge_other_cipher(
        &mut self,
        node: usize,
        token: u64,
        pending: &Pending,
        cipher: Option<Cipher>,
        (id, wanted): (StreamId, Option<Cipher>),
    ) -> Result<(), Violation> {
        self.coverage.point(Point::OtherCipher);
        if let Some((_, first)) = self.attempts.refuse(token).and_then(|sent| sent.found) {
            return broken(Rule::SentOnce, format!("append {token} was returned but is in the log at {first}"));
        }
        if cipher == wanted {
            return broken(Rule::Sealed, format!("append {token} was returned although its cipher {cipher:?} is correct"));
        }
        self.judge_cipher(node, pending, id, wanted)
    }
}
