//! The requests to the coordinators of one basin with which open transactions are judged and fenced.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use coordinators::transactions::{
    OpenPart, TransactionDescription, TransactionOp, TransactionRequest, TransactionResponse, TransactionState, Verdict,
};
use engine::event::BasinInfo;
use model::Slot;
use model::kafka::{ErrorCode, ProducerEpoch};
use node::auth::Access;
use node::service::Services;

use crate::topics::visit_data_groups;
use crate::transactions::coordinator::{Coordinator, unexpected};

/// The transaction coordinators of a basin.
pub(super) struct Coordinators<'a> {
    services: &'a Services,
    basin: &'a BasinInfo,
    /// The transactional IDs that were unfinished or had an open part, by producer ID.
    known: BTreeMap<u64, TransactionDescription>,
}

impl<'a> Coordinators<'a> {
    pub(super) const fn new(services: &'a Services, basin: &'a BasinInfo) -> Self {
        Self { services, basin, known: BTreeMap::new() }
    }

    /// Finds the unfinished transactions, and the transactional IDs of some producers.
    pub(super) async fn load(&mut self, producer_ids: BTreeSet<u64>) -> Result<(), ErrorCode> {
        let is_wanted =
            &|it: &TransactionDescription| it.state.is_unfinished() || producer_ids.contains(&it.producer.id);
        let known = &RefCell::new(BTreeMap::new());
        let search = |data_group| {
            let coordinator = Coordinator::new(self.services, &Access::INTERNAL, data_group);
            coordinator.visit(self.basin.id, producer_ids.is_empty(), async move |page: Vec<_>| {
                known.borrow_mut().extend(page.into_iter().filter(is_wanted).map(|it| (it.producer.id, it)));
                Ok(())
            })
        };
        visit_data_groups(self.services, search).await?;
        self.known = known.take();
        Ok(())
    }

    /// Returns the undecided transactions that had started by `time_ms` (Unix milliseconds).
    pub(super) fn ongoing_since(&self, time_ms: u64) -> Vec<TransactionDescription> {
        let ongoing = self.known.values().filter(|it| it.state == TransactionState::Ongoing);
        ongoing.filter(|it| it.started_at_ms <= Some(time_ms)).cloned().collect()
    }

    pub(super) fn transactional_id(&self, producer_id: u64) -> Option<&str> {
        self.known.get(&producer_id).map(|transaction| transaction.key.id())
    }

    pub(super) async fn judge(&self, part: &OpenPart) -> Result<Verdict, ErrorCode> {
        // The last decision of a producer ID replaces that ID, so every completing transaction may be the right one.
        let own = self.known.get(&part.producer.id);
        let may_end = |it: &&TransactionDescription| own.is_none() && it.may_end(part.producer);
        for transaction in own.into_iter().chain(self.known.values().filter(may_end)) {
            match self.call(transaction, TransactionOp::Judge(part.clone())).await? {
                None | Some(TransactionResponse::Judged(Verdict::Unknown)) => {}
                Some(TransactionResponse::Judged(verdict)) => return Ok(verdict),
                Some(response) => unexpected(&response),
            }
        }
        Ok(Verdict::Unknown)
    }

    /// Fences a producer, if a coordinator knows it. Returns true if that has aborted its transaction.
    pub(super) async fn fence(&self, producer: ProducerEpoch) -> Result<bool, ErrorCode> {
        let Some(transaction) = self.known.get(&producer.id) else { return Ok(false) };
        let response = self.call(transaction, TransactionOp::Fence { producer_id: producer.id }).await?;
        Ok(response == Some(TransactionResponse::Fenced { has_aborted: true }))
    }

    /// Returns `None` if the transactional ID has expired.
    async fn call(
        &self,
        transaction: &TransactionDescription,
        op: TransactionOp,
    ) -> Result<Option<TransactionResponse>, ErrorCode> {
        let data_group = self.services.router.group(Slot::of_consumer_group(&self.basin.name, transaction.key.id()));
        let coordinator = Coordinator::new(self.services, &Access::INTERNAL, data_group);
        match coordinator.forward(TransactionRequest::Transaction(transaction.key.clone(), op)).await {
            Err(ErrorCode::InvalidProducerIdMapping) => Ok(None),
            result => result.map(Some),
        }
    }
}
