//! The end of the transactions that a restore or a recovery has left open (ADR 0088).
//!
//! Both rewind the history of Raft groups. A partition can then have lost the marker or some records of a transaction,
//! and a coordinator its record of one. After each rewind, the leader of group 0 therefore does this for each basin:
//!
//! 1. It finds the parts of transactions that are open in partitions and consumer groups.
//! 2. It gets the verdict of each part's coordinator.
//! 3. It fences the producers of the undecided transactions that may have lost records.
//! 4. It ends each part as its coordinator decided. If that is unknown, it fences the producer and aborts the part.
//!
//! A recovered group can also have lost changes to its partitions, so all topics are synced again first.
//!
//! Every step can be repeated. The registry then records the rewinds, with the report for `millrace cluster recover`.

mod participants;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coordinators::transactions::{Participant, TransactionDescription, Verdict};
use model::kafka::ErrorCode;
use model::lineage::restores_between;
use model::{BasinId, GroupId};
use node::service::Services;
use node::worker::Worker;
use registry::{AbortedPart, RegistryRequest, RewindReport, Topic};
use telemetry::clock::now_ms;

use self::participants::{Found, Participants};
use self::verdicts::Coordinators;
use crate::resync::resync_topics;

/// Ends the leftover transactions after each rewind, while this node leads group 0. Never returns.
pub(crate) async fn end_after_each_rewind(worker: Rc<Worker>) {
    let services = &worker.services;
    let mut aborted = BTreeSet::new();
    // The rewinds in progress, and the time at which this node first saw them, in Unix milliseconds.
    let mut seen = None::<(Vec<u64>, u64)>;
    let mut resynced_after = None;
    loop {
        tokio::time::sleep(if seen.is_some() { RETRY_INTERVAL } else { CHECK_INTERVAL }).await;
        let Some(rewinds) = unhandled_rewinds(services) else {
            seen = None;
            continue;
        };
        seen.take_if(|(earlier, _)| *earlier != rewinds);
        let (_, seen_ms) = *seen.get_or_insert_with(|| (rewinds.clone(), now_ms()));
        if resynced_after.as_ref() != Some(&rewinds) && !resync_after_recovery(services, &rewinds).await {
            continue;
        }
        resynced_after = Some(rewinds.clone());
        match end_all(services, rewinds, seen_ms, &mut aborted).await {
            Ok(()) => {
                aborted.clear();
                seen = None;
            }
            Err(error) => tracing::warn!(?error, "cannot end all transactions after a restore or recovery; retrying"),
        }
    }
}

/// Returns the value for [`RewindReport::rewinds`], if this node leads group 0 and the registry has another one.
fn unhandled_rewinds(services: &Services) -> Option<Vec<u64>> {
    let term = services.router.leaders().term_if_local(GroupId::METADATA)?;
    let map = services.router.map();
    if map.groups().any(|group| group.pending_recovery().is_some()) {
        return None;
    }
    let recoveries = map.groups().skip(1).map(|group| group.assignment.recovery.map_or(0, |order| order.term));
    let mut rewinds: Vec<u64> = std::iter::once(restores_between(0, term)).chain(recoveries).collect();
    while rewinds.pop_if(|last| *last == 0).is_some() {}
    (rewinds != services.router.registry_view().rewind_report().rewinds).then_some(rewinds)
}

/// Syncs all topics again if a data group has been recovered. The reconciler itself notices a rewind of group 0.
///
/// Returns false if the call must be repeated.
async fn resync_after_recovery(services: &Services, rewinds: &[u64]) -> bool {
    if services.refresh_metadata(None).await.is_err() {
        return false;
    }
    let handled = Arc::clone(services.router.registry_view().rewind_report());
    let is_recovered = (0..).zip(rewinds).skip(1).any(|(group, rewind)| *rewind != handled.rewind_of(group));
    !is_recovered || resync_topics(services, |_| true).await
}

/// Makes one attempt for all basins, and records the report if it succeeds.
async fn end_all(
    services: &Services,
    rewinds: Vec<u64>,
    seen_ms: u64,
    aborted: &mut BTreeSet<AbortedPart>,
) -> Result<(), ErrorCode> {
    services.refresh_metadata(None).await.map_err(|_| ErrorCode::CoordinatorNotAvailable)?;
    let handled = Arc::clone(services.router.registry_view().rewind_report());
    if handled.rewinds == rewinds {
        return Ok(());
    }
    let changed = (0..).zip(&rewinds).filter(|(group, rewind)| **rewind != handled.rewind_of(*group));
    let rewound = changed.map(|(group, _)| GroupId(group)).collect();
    let mut result = Ok(());
    for (id, topics) in topics_by_basin(services) {
        let Some(basin) = services.router.basins().get_by_id(id) else { continue };
        let participants = Participants::new(services, &basin, topics);
        let mut pass = Pass { participants, coordinators: Coordinators::new(services, &basin), aborted };
        result = result.and(pass.run(&rewound, seen_ms).await);
    }
    result?;
    let listed = aborted.iter().take(RewindReport::LISTED_MAX).cloned().collect();
    let report = RewindReport { rewinds, aborted: listed, aborted_count: aborted.len() as u64 };
    let recorded = services.registry_request(RegistryRequest::RecordRewinds(report)).await;
    recorded.map(drop).map_err(|failure| ErrorCode::for_coordinator(&failure))
}

fn topics_by_basin(services: &Services) -> BTreeMap<BasinId, Vec<Arc<Topic>>> {
    let mut by_basin = BTreeMap::<_, Vec<_>>::new();
    for topic in services.router.registry_view().all_topics() {
        by_basin.entry(topic.basin).or_default().push(Arc::clone(topic));
    }
    by_basin
}

/// One attempt for one basin.
struct Pass<'a> {
    participants: Participants<'a>,
    coordinators: Coordinators<'a>,
    aborted: &'a mut BTreeSet<AbortedPart>,
}

impl Pass<'_> {
    /// `rewound` are the groups that were rewound before `seen_ms` (Unix milliseconds).
    async fn run(&mut self, rewound: &BTreeSet<GroupId>, seen_ms: u64) -> Result<(), ErrorCode> {
        // A coordinator records a participant before its first write, so this order finds every part that it knows.
        let open = self.participants.find_open().await;
        self.coordinators.load(open.iter().map(|found| found.part.producer.id).collect()).await?;
        // All verdicts come first, because a coordinator knows less once it has fenced the producer.
        let mut verdicts = Vec::new();
        for found in open {
            let verdict = self.coordinators.judge(&found.part).await?;
            verdicts.extend((verdict != Verdict::Pending).then_some((found, verdict)));
        }
        for transaction in self.coordinators.ongoing_since(seen_ms) {
            self.abort_if_incomplete(&transaction, rewound).await?;
        }
        // A coordinator also knows nothing about a part whose transaction it has completed in the meantime.
        let still_open = if verdicts.is_empty() { BTreeSet::new() } else { self.participants.find_open().await };
        for (found, verdict) in verdicts.iter().filter(|(found, _)| still_open.contains(found)) {
            self.end(found, *verdict).await?;
        }
        self.participants.check_reached_all()
    }

    /// Aborts an undecided transaction that may have lost writes, so that its producer cannot commit the others.
    async fn abort_if_incomplete(
        &mut self,
        transaction: &TransactionDescription,
        rewound: &BTreeSet<GroupId>,
    ) -> Result<(), ErrorCode> {
        let is_rewound = |it: &&Participant| self.participants.group_of(it).is_some_and(|it| rewound.contains(&it));
        let affected: Vec<_> = transaction.participants.iter().filter(is_rewound).collect();
        if !affected.is_empty() && self.coordinators.fence(transaction.producer).await? {
            affected.into_iter().for_each(|participant| self.report(transaction.producer.id, participant, None));
        }
        Ok(())
    }

    async fn end(&mut self, found: &Found, verdict: Verdict) -> Result<(), ErrorCode> {
        let producer = found.part.producer;
        match verdict {
            Verdict::Pending => Ok(()),
            Verdict::Committed => self.participants.commit(found).await,
            Verdict::Aborted => self.participants.abort(found, producer).await,
            Verdict::Unknown => {
                self.coordinators.fence(producer).await?;
                self.participants.abort(found, producer.bumped()).await?;
                self.report(producer.id, &found.part.participant, found.first_offset);
                Ok(())
            }
        }
    }

    fn report(&mut self, producer_id: u64, participant: &Participant, first_offset: Option<u64>) {
        let without_offset = AbortedPart {
            basin: self.participants.basin().name.to_string(),
            transactional_id: self.coordinators.transactional_id(producer_id).map(str::to_owned),
            producer_id,
            participant: self.participants.name_of(participant),
            first_offset: None,
        };
        self.aborted.remove(&without_offset);
        let part = AbortedPart { first_offset, ..without_offset };
        tracing::warn!(
            basin = part.basin,
            transactional_id = part.transactional_id,
            producer_id,
            participant = part.participant,
            first_offset,
            reason = "restore or recovery",
            "aborted a transaction in one partition or consumer group"
        );
        self.aborted.insert(part);
    }
}

/// The interval at which the leader of group 0 looks for new rewinds.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after an attempt for which a group or a storage class was unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
