//! Index from the hash of a record body to the append that sent it.

use super::{BodyHash, Call, OpId, StreamHistory};

/// All records that were sent, by the hash of their body.
#[derive(Debug)]
pub(super) struct BodyIndex {
    /// Sorted by hash, then by operation.
    sent: Vec<SentRecord>,
}

/// A record as sent by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SentRecord {
    body: BodyHash,
    pub(super) op: OpId,
    /// Index of the record in its batch.
    pub(super) index_in_batch: u32,
}

impl BodyIndex {
    pub(super) fn build(history: &StreamHistory) -> Self {
        let mut sent = Vec::new();
        for op in history.ops() {
            match op.call() {
                Call::Append(append) => {
                    sent.extend(append.bodies.iter().zip(0..).map(|(body, index_in_batch)| SentRecord {
                        body: *body,
                        op: op.id,
                        index_in_batch,
                    }))
                }
                Call::Read { .. } | Call::CheckTail => {}
            }
        }
        sent.sort_unstable();
        Self { sent }
    }

    /// Returns all records with this body, in start order. Only command bodies can have more than one.
    pub(super) fn senders(&self, body: BodyHash) -> &[SentRecord] {
        let start = self.sent.partition_point(|sent| sent.body < body);
        let count = self.sent[start..].iter().take_while(|sent| sent.body == body).count();
        &self.sent[start..start + count]
    }
}
