//! The outcome of every transaction, as far as any client has observed it.
//!
//! Responses to EndTxn, `read_committed` reads and stable offset fetches all reveal outcomes. Transactions are atomic
//! and durable exactly if no two observations of the same transaction disagree, so most rules reduce to
//! [`Ledger::observe`].

use std::fmt;

use coordinators::transactions::{TransactionKey, TransactionOp, TransactionRequest};
use engine::event::{BasinInfo, Op};
use model::kafka::TransactionOutcome;
use model::{GroupId, Routes, Slot};

use crate::violation::{ScenarioViolation, violation};

/// All transactional IDs and transactions of a run. Each is identified by its position.
pub(super) struct Ledger {
    routes: Routes,
    basin: BasinInfo,
    ids: Vec<TransactionalId>,
    transactions: Vec<Transaction>,
}

/// Evidence that no InitProducerId request of an ID can have taken effect after a certain one. Such a request would
/// fence the producer. See [`Ledger::is_sole_producer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InitTicket(Option<u64>);

/// The source of an observation.
#[derive(Debug, Clone, Copy)]
pub(super) enum Witness {
    EndTxnSuccess,
    EndTxnError,
    /// The presence or absence of a record, with its partition and offset.
    Record(usize, u64),
    OffsetFetch,
}

struct TransactionalId {
    key: TransactionKey,
    group: GroupId,
    inits_count: u64,
    inits_in_flight: u64,
}

#[derive(Default)]
struct Transaction {
    is_commit_requested: bool,
    observed: Option<(TransactionOutcome, Witness)>,
    /// True if a rewind may have ended it differently in different participants.
    may_be_split: bool,
}

impl Ledger {
    pub(super) fn new(routes: &Routes, basin: &BasinInfo) -> Self {
        Self { routes: routes.clone(), basin: basin.clone(), ids: Vec::new(), transactions: Vec::new() }
    }

    /// Returns a transactional ID that no producer has used.
    pub(super) fn new_id(&mut self) -> usize {
        let name = format!("producer-{}", self.ids.len());
        let key = TransactionKey::new(self.basin.id, &name).expect("valid");
        let group = self.routes.group(Slot::of_consumer_group(&self.basin.name, &name));
        self.ids.push(TransactionalId { key, group, inits_count: 0, inits_in_flight: 0 });
        self.ids.len() - 1
    }

    pub(super) const fn ids_count(&self) -> usize {
        self.ids.len()
    }

    /// Addresses an operation to the coordinator of a transactional ID.
    pub(super) fn op(&self, id: usize, op: TransactionOp) -> Op {
        let TransactionalId { key, group, .. } = &self.ids[id];
        Op::transaction(*group, TransactionRequest::Transaction(key.clone(), op))
    }

    pub(super) fn on_init_sent(&mut self, id: usize) -> InitTicket {
        let id = &mut self.ids[id];
        id.inits_count += 1;
        id.inits_in_flight += 1;
        InitTicket((id.inits_in_flight == 1).then_some(id.inits_count))
    }

    pub(super) fn on_init_finished(&mut self, id: usize) {
        self.ids[id].inits_in_flight -= 1;
    }

    /// Returns true if no request can have fenced the producer that was initialized with `ticket`.
    pub(super) fn is_sole_producer(&self, id: usize, ticket: InitTicket) -> bool {
        ticket.0 == Some(self.ids[id].inits_count)
    }

    /// Returns the number of a new transaction.
    pub(super) fn begin(&mut self) -> usize {
        self.transactions.push(Transaction::default());
        self.transactions.len() - 1
    }

    pub(super) fn on_commit_requested(&mut self, transaction: usize) {
        self.transactions[transaction].is_commit_requested = true;
    }

    pub(super) fn allow_split(&mut self, transaction: usize) {
        self.transactions[transaction].may_be_split = true;
    }

    /// Returns true if a commit was requested, and no client has observed an abort of all its parts.
    pub(super) fn may_have_committed(&self, transaction: usize) -> bool {
        let Transaction { is_commit_requested, may_be_split, .. } = self.transactions[transaction];
        is_commit_requested && (may_be_split || !self.has_outcome(transaction, TransactionOutcome::Abort))
    }

    /// Records an observation, and checks it against the producer's request and the first observation.
    pub(super) fn observe(
        &mut self,
        transaction: usize,
        outcome: TransactionOutcome,
        witness: Witness,
    ) -> Result<(), ScenarioViolation> {
        let Transaction { is_commit_requested, observed, may_be_split } = &mut self.transactions[transaction];
        if outcome == TransactionOutcome::Commit && !*is_commit_requested {
            return Err(violation!("{witness} shows transaction {transaction}, which was not committed"));
        }
        let (first, first_witness) = *observed.get_or_insert((outcome, witness));
        if first != outcome && !*may_be_split {
            return Err(violation!(
                "transaction {transaction} ends with {first:?} according to {first_witness}, but with {outcome:?} \
                 according to {witness}"
            ));
        }
        Ok(())
    }

    /// Returns the number of transactions that were observed with this outcome.
    pub(super) fn count(&self, outcome: TransactionOutcome) -> u64 {
        (0..self.transactions.len()).filter(|transaction| self.has_outcome(*transaction, outcome)).count() as u64
    }

    fn has_outcome(&self, transaction: usize, outcome: TransactionOutcome) -> bool {
        self.transactions[transaction].observed.is_some_and(|(observed, _)| observed == outcome)
    }
}

impl fmt::Display for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EndTxnSuccess => write!(f, "a successful EndTxn"),
            Self::EndTxnError => write!(f, "a refused EndTxn"),
            Self::Record(partition, offset) => write!(f, "a read of offset {offset} of partition {partition}"),
            Self::OffsetFetch => write!(f, "a stable OffsetFetch"),
        }
    }
}
