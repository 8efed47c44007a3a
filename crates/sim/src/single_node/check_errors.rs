//! Error checks: every error must be justified by durable state in the oracle, and a rejected request must leave
//! nothing in the log.

use model::{Failure, Rejected, StreamId, Unavailable};

use super::SingleNodeSim;
use super::in_flight::{ClientRequestKind, PendingClientRequest};
use super::leases::is_lease_token;
use crate::coverage::CoveragePoint;
use crate::oracle::StreamOracle;
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    pub(super) fn check_failure(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
        failure: &Failure,
    ) -> Result<(), Violation> {
        if matches!(pending.kind, ClientRequestKind::Append { .. })
            && let Some(sent) = self.attempts.reject(token)
            && let Some((_, first)) = sent.log_position
        {
            return violated(
                Rule::SentOnce,
                format!("append {token} was rejected but is in the log at {first}: {failure}"),
            );
        }
        if matches!(pending.kind, ClientRequestKind::Lease(_)) {
            self.check_lease_rejected(token)?;
        }
        match failure {
            Failure::Rejected(rejected) => self.check_rejection(node, token, pending, rejected),
            Failure::Unavailable(unavailable) => self.check_unavailable(pending, unavailable),
            Failure::Redirect(redirect) => {
                violated(Rule::RepliedOnce, format!("got redirect {redirect:?} although there are no class shards"))
            }
            Failure::Corrupt(detail) => {
                self.coverage.point(CoveragePoint::CorruptionReported);
                let sim_shard = &self.nodes[node].shards[usize::from(pending.shard.0)];
                if sim_shard.read_fault_us.is_some_and(|at| at >= pending.sent_us) || !sim_shard.bit_rot.is_empty() {
                    Ok(())
                } else {
                    violated(Rule::ReadContents, format!("corruption was reported but none was injected: {detail}"))
                }
            }
        }
    }

    fn check_unavailable(
        &mut self,
        pending: &PendingClientRequest,
        unavailable: &Unavailable,
    ) -> Result<(), Violation> {
        match unavailable {
            Unavailable::LogFull => {
                self.coverage.point(CoveragePoint::LogFull);
                self.cleanup_budget = self.cleanup_budget.max(8);
                self.check_full(0, pending.shard)
            }
            Unavailable::TierBehind if self.nodes[0].shards[usize::from(pending.shard.0)].config.has_tier => {
                self.coverage.point(CoveragePoint::TierBehind);
                Ok(())
            }
            Unavailable::TierUnreachable if self.nodes[0].shards[usize::from(pending.shard.0)].config.has_tier => {
                Ok(())
            }
            Unavailable::Busy { .. } => {
                self.coverage.point(CoveragePoint::Busy);
                Ok(())
            }
            Unavailable::SessionPoisoned if matches!(pending.kind, ClientRequestKind::Append { .. }) => {
                self.coverage.point(CoveragePoint::Poisoned);
                Ok(())
            }
            Unavailable::Draining if self.clients_stopped => Ok(()),
            Unavailable::Draining
            | Unavailable::SessionPoisoned
            | Unavailable::Storage
            | Unavailable::Conflict
            | Unavailable::TierBehind
            | Unavailable::TierUnreachable
            | Unavailable::TokensStale
            | Unavailable::Halted(_)
            | Unavailable::Rewinding
            | Unavailable::EarlyBatch
            | Unavailable::TooManyKeys
            | Unavailable::TooManyChanges { .. }
            | Unavailable::TierTimeout
            | Unavailable::NotLeader
            | Unavailable::LeaderUnreachable => {
                violated(Rule::RepliedOnce, format!("unexpected reply to {:?}: {unavailable:?}", pending.kind))
            }
        }
    }

    fn check_rejection(
        &mut self,
        node: usize,
        token: u64,
        pending: &PendingClientRequest,
        rejected: &Rejected,
    ) -> Result<(), Violation> {
        let since_us = pending.sent_us;
        let basins = &self.nodes[node].shards[0].oracle.basins;
        let is_justified = match rejected {
            Rejected::BasinNotFound(name) => basins.was_absent(name, since_us),
            Rejected::BasinExists(name) => basins.get(name).is_some() || basins.was_deleting(name, since_us),
            Rejected::TokenNotFound(id) => basins.tokens.was_absent(id, since_us),
            Rejected::TokenExists(id) => {
                self.coverage.point(CoveragePoint::TokenTaken);
                // After a jump, the wall clock may have gone back by an unknown amount.
                let has_jumped = self.nodes[node].jumped_us.is_some_and(|at| at >= since_us);
                basins.tokens.was_taken(id, since_us, if has_jumped { 0 } else { pending.sent_wall_ms })
            }
            Rejected::TooManyBasins { basins_max } => {
                self.coverage.point(CoveragePoint::BasinsFull);
                *basins_max == self.profile.basins_max && basins.reached_count(*basins_max, since_us)
            }
            Rejected::TooManyTokens
            | Rejected::PolicyNotFound(_)
            | Rejected::PolicyInUse(_)
            | Rejected::GrantRemoved
            | Rejected::OutcomeUnknown
            | Rejected::WriterConflict(_)
            | Rejected::IdempotencyKeyConflict
            | Rejected::EpochMismatch(_)
            | Rejected::EpochRaiseDenied
            | Rejected::TooManyStreams
            | Rejected::LastAdministrator(_)
            | Rejected::Kafka(_) => false,
            Rejected::TokenNoLongerValid => match pending.kind {
                // The issuer was visible to workers but has since been revoked, or has expired by a clock that may have
                // jumped.
                ClientRequestKind::IssueToken(_, Some(issuer)) => basins.tokens.may_have_ended(&issuer),
                _ => false,
            },
            Rejected::BasinDeleting(name) => match &pending.request_target {
                None => basins.was_deleting(name, since_us),
                Some(request_target) => basins.is_deleted(request_target.basin),
            },
            Rejected::StreamNotFound(..) => {
                let (group, request_target) = self.group_and_target(node, pending);
                // A session or follower addresses one incarnation, which may be gone although the name exists again.
                let is_another = pending.before.is_none_or(|b| group.stream(b.id).is_none())
                    || matches!(pending.kind, ClientRequestKind::Append { .. } | ClientRequestKind::Follow { .. });
                group.was_absent(request_target.basin, &request_target.stream, since_us) || is_another
            }
            Rejected::StreamExists(..) => {
                let (group, request_target) = self.group_and_target(node, pending);
                group.stream_by_name(request_target.basin, &request_target.stream).is_some()
                    || group.was_deleting(request_target.basin, &request_target.stream, since_us)
            }
            Rejected::StreamDeleting(..) => {
                let (group, request_target) = self.group_and_target(node, pending);
                if matches!(pending.kind, ClientRequestKind::Follow { .. }) {
                    self.coverage.point(CoveragePoint::FollowClosed);
                    return Ok(());
                }
                group.was_deleting(request_target.basin, &request_target.stream, since_us)
            }
            Rejected::FencingTokenMismatch(token) => return self.check_token_mismatch(node, pending, token.as_str()),
            Rejected::LeaseHeld(lease) => {
                self.coverage.point(CoveragePoint::LeaseRefusedAppend);
                self.check_lease_held(node, pending, lease)?;
                matches!(pending.kind, ClientRequestKind::Append { fencing_token: None, .. })
            }
            Rejected::WrongKey => return self.check_wrong_key(node, token, pending),
            Rejected::SeqNumMismatch(next) => return self.check_seq_num_mismatch(node, pending, *next),
            Rejected::Unwritten(tail) => {
                let tail = *tail;
                return self.check_reported_tail(node, pending, None, tail);
            }
            Rejected::Invalid(_) => matches!(pending.kind, ClientRequestKind::Append { .. }),
        };
        if is_justified { Ok(()) } else { violated(Rule::Existence, format!("{:?}: {rejected}", pending.kind)) }
    }

    fn check_token_mismatch(
        &mut self,
        node: usize,
        pending: &PendingClientRequest,
        token: &str,
    ) -> Result<(), Violation> {
        self.coverage.point(match &pending.kind {
            ClientRequestKind::Append { fencing_token: Some(token), .. } if is_lease_token(token) => {
                CoveragePoint::LeaseFencedOut
            }
            _ => CoveragePoint::TokenMismatch,
        });
        let (group, request_target) = self.group_and_target(node, pending);
        let name_history = group.name(request_target.basin, &request_target.stream).cloned().unwrap_or_default();
        let ids = name_history.current.into_iter().chain(name_history.former.iter().copied());
        let had_token = |stream: &StreamOracle, id: StreamId| {
            let tokens = pending.before.filter(|b| b.id == id).map_or(1, |b| b.tokens);
            stream.token.had_value(&token.to_owned(), tokens)
        };
        if ids.filter_map(|id| group.stream_or_removed(id).map(|s| (s, id))).any(|(s, id)| had_token(s, id)) {
            return Ok(());
        }
        violated(
            Rule::ConditionsDurable,
            format!("stream `{}`: the reported token `{token}` was not durably active", request_target.stream),
        )
    }

    fn check_seq_num_mismatch(
        &mut self,
        node: usize,
        pending: &PendingClientRequest,
        next: u64,
    ) -> Result<(), Violation> {
        self.coverage.point(CoveragePoint::SeqMismatch);
        let (group, request_target) = self.group_and_target(node, pending);
        let name_history = group.name(request_target.basin, &request_target.stream).cloned().unwrap_or_default();
        let ids = name_history.current.into_iter().chain(name_history.former.iter().copied());
        let fits = |stream: &StreamOracle, id: StreamId| {
            let tail_at_send = pending.before.filter(|b| b.id == id).map_or(0, |b| b.tail);
            next >= tail_at_send && next <= stream.tail.seq_num
        };
        if ids.filter_map(|id| group.stream_or_removed(id).map(|s| (s, id))).any(|(s, id)| fits(s, id)) {
            return Ok(());
        }
        violated(
            Rule::ConditionsDurable,
            format!("stream `{}`: the reported next sequence number {next} is not durable", request_target.stream),
        )
    }
}
