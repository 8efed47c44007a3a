//! The planted bugs that the simulated driver injects, by changing the events and effects of a correct shard.
//!
//! A bug belongs here if one expression in the product cannot express it.

use bytes::Bytes;
use engine::event::{
    CheckpointPart, Effect, Event, GroupMessage, LeaseInfo, LeaseRequest, Op, Reply, Request, TableJob, TierJob,
    TokenChange,
};
use model::ShardId;
use model::planted_bugs::{Mutation, chosen};

use super::SingleNodeSim;
use crate::violation::Violation;

impl SingleNodeSim {
    /// Returns the event that a shard receives instead of `event`, if any.
    pub(super) fn tamper_with_event(&mut self, node: usize, shard: ShardId, mut event: Event) -> Option<Event> {
        let at = usize::from(shard.0);
        match (chosen(), &mut event) {
            (Some(Mutation::AckBeforeDurable), Event::ExtentDurable { .. }) => {
                // The shard received this event when it submitted the extent.
                self.nodes[node].shards[at].undelivered_completions -= 1;
                return None;
            }
            (Some(Mutation::FailedSegmentUsed), Event::SegmentFailed { segment, .. }) => {
                return Some(Event::SegmentReady { segment: *segment });
            }
            (Some(Mutation::SessionNotPoisoned), Event::Request(Request { op: Op::Append(append), .. })) => {
                append.session = None;
            }
            (Some(bug), Event::Request(request)) => {
                if let Some(effect) = self.premature_effect(node, bug, request) {
                    self.nodes[node].shards[at].effects.push(effect);
                }
            }
            _ => {}
        }
        Some(event)
    }

    /// Returns the effect that the driver executes instead of `effect`.
    pub(super) fn tamper_with_effect(
        &mut self,
        node: usize,
        shard: ShardId,
        mut effect: Effect,
    ) -> Result<Effect, Violation> {
        match (chosen(), &mut effect) {
            (Some(Mutation::AckBeforeDurable), Effect::WriteExtent { lsn, .. }) => {
                let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
                sim_shard.undelivered_completions += 1;
                sim_shard.inbox.push_back(Event::ExtentDurable { lsn: *lsn });
                self.enqueue_event(node, shard, Event::BurstEnd);
            }
            (Some(Mutation::ReplyTwice), Effect::Reply { to, reply }) => {
                self.on_reply(node, shard, *to, reply.clone())?;
            }
            (Some(Mutation::ReplayFromTooSoon), Effect::Checkpoint(part @ CheckpointPart::Commit)) => {
                *part = CheckpointPart::Bytes(Bytes::new());
            }
            (Some(Mutation::TableOmitsLastRow), Effect::Table(TableJob::AddRows(rows))) => {
                rows.pop();
            }
            (Some(Mutation::MergeDropsLast), Effect::Tier(TierJob::Merge(job))) if job.chunks.len() > 1 => {
                job.chunks.pop();
            }
            _ => {}
        }
        Ok(effect)
    }

    /// Returns the effect that `bug` emits as soon as a request arrives, before the request is durable.
    fn premature_effect(&self, node: usize, bug: Mutation, request: &Request) -> Option<Effect> {
        let to = request.reply_to;
        match (bug, &request.op) {
            (Mutation::TokenAckedEarly, Op::IssueToken { .. }) => Some(Effect::Reply { to, reply: Reply::Done }),
            (Mutation::TokenPublishedEarly, Op::IssueToken { token, .. }) => {
                Some(Effect::PublishToken(TokenChange::Put(token.clone())))
            }
            (Mutation::LeaseAckedEarly, Op::Lease { request: LeaseRequest::Acquire { holder, duration, .. }, .. }) => {
                let expires_in_ms = duration.as_ms().into();
                let lease = LeaseInfo { holder: holder.clone(), duration: *duration, generation: 1, expires_in_ms };
                Some(Effect::Reply { to, reply: Reply::Lease(Some(lease)) })
            }
            (Mutation::DropBeforeDurable, Op::DeleteBasin { basin }) => {
                let message = GroupMessage::DropBasin(self.nodes[node].basins.get(basin)?.id);
                Some(Effect::SendGroup { to: *self.profile.routes.data_groups().first()?, message })
            }
            _ => None,
        }
    }
}
