//! Seeks that arrive after a later seek has fenced their group, as from a node that was frozen.
//!
//! The rule: once a fence is acknowledged, the group accepts no seek with a lower claim, under any leader. The claims
//! are the simulated times of the seeks, which increase like those that group 0 issues.

use engine::event::{ConsumerAction, ConsumerReply, Op, Reply, SeekPage};
use model::consumer::ConsumerKey;
use model::{Failure, GroupId};

use super::{Caller, ConsumerWorkload};
use crate::cluster::Cluster;
use crate::violation::{ScenarioViolation, violation};

/// The context of the fence of a later seek, or of the abandoned request that follows it.
#[derive(Debug)]
pub(super) struct AbandonedCall {
    consumer: ConsumerKey,
    group: GroupId,
    page: SeekPage,
    /// True once the fence is acknowledged.
    is_fenced: bool,
}

impl ConsumerWorkload {
    /// Sometimes fences the group with a higher claim than that of `page`, and then sends that page again.
    pub(super) fn abandon_seek(
        &mut self,
        cluster: &mut Cluster,
        number: u64,
        consumer: ConsumerKey,
        group: GroupId,
        page: SeekPage,
    ) {
        if self.rng.one_in(3) {
            let fence = Op::consumer(group, ConsumerAction::FenceSeeks(consumer, page.claim + 1));
            let call = AbandonedCall { consumer, group, page, is_fenced: false };
            self.submit(cluster, Caller::AbandonedSeek(number, call), fence);
        }
    }

    pub(super) fn on_abandoned_reply(
        &mut self,
        cluster: &mut Cluster,
        number: u64,
        call: AbandonedCall,
        reply: &Reply,
    ) -> Result<(), ScenarioViolation> {
        // A deletion removes the fence, and a recovery may lose it.
        if self.history.subscribers.get(&number).is_none_or(|subscriber| subscriber.rewound.contains(&call.group)) {
            return Ok(());
        }
        let is_refused = matches!(reply, Reply::Consumer(ConsumerReply::Superseded(_)));
        let is_unavailable = matches!(reply, Reply::Failed(Failure::Unavailable(_)));
        let is_sent_again = if is_refused || is_unavailable {
            // Repeated requests meet later leaders.
            call.is_fenced && cluster.has_faults && !self.rng.one_in(8)
        } else if matches!(reply, Reply::Done) && !call.is_fenced {
            true
        } else {
            return Err(violation!("the reply to {call:?}, an abandoned seek of consumer {number}, is {reply:?}"));
        };
        if is_sent_again {
            let seek = Op::consumer(call.group, ConsumerAction::Seek(call.consumer, call.page.clone()));
            self.submit(cluster, Caller::AbandonedSeek(number, AbandonedCall { is_fenced: true, ..call }), seek);
        }
        Ok(())
    }
}
