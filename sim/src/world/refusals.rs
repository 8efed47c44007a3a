//! Error checks: every error must be justified by durable state in the oracle, and a rejected request must leave
//! nothing in the log.

use model::{Failure, Rejected, StreamId, Unavailable};

use super::World;
use super::asked::{Asked, Pending};
use super::leases::is_of_a_lease;
use crate::coverage::Point;
use crate::truth::StreamTruth;
use crate::violation::{Rule, Violation, broken};

impl World {
    pub(super) fn judge_failure(
        &mut self,
        node: usize,
        token: u64,
        pending: &Pending,
        failure: &Failure,
    ) -> Result<(), Violation> {
        if let Failure::Unavailable(unheard @ (Unavailable::Unheard | Unavailable::TierLate)) = failure {
            // The outcome is unknown, so the append may be in the log.
            self.attempts.settle(token);
            return self.judge_unavailable(pending, unheard);
        }
        if matches!(pending.asked, Asked::Append { .. })
            && let Some(sent) = self.attempts.refuse(token)
            && let Some((_, first)) = sent.found
        {
            return broken(Rule::SentOnce, format!("append {token} was rejected but is in the log at {first}: {failure}"));
        }
        if matches!(pending.asked, Asked::Lease(_)) {
            self.refuse_lease(token)?;
        }
        match failure {
            Failure::Rejected(rejected) => self.judge_rejection(node, pending, rejected),
            Failure::Unavailable(unavailable) => self.judge_unavailable(pending, unavailable),
            Failure::Elsewhere(elsewhere) => broken(Rule::Answered, format!("got redirect {elsewhere:?} although there are no class shards")),
            Failure::Corrupt(what) => {
                self.coverage.point(Point::DamageRead);
                let seat = &self.nodes[node].seats[usize::from(pending.shard.0)];
                if seat.disturbed_us.is_some_and(|at| at >= pending.sent_us) || !seat.rots.is_empty() {
                    Ok(())
                } else {
                    broken(Rule::ReadContents, format!("corruption was reported but none was injected: {what}"))
                }
            }
        }
    }

    fn judge_unavailable(&mut self, pending: &Pending, unavailable: &Unavailable) -> Result<(), Violation> {
        match unavailable {
            Unavailable::LogFull => {
                self.coverage.point(Point::LogFull);
                self.pressure = self.pressure.max(8);
                self.check_full(0, pending.shard)
            }
            Unavailable::TierBehind if self.nodes[0].seats[usize::from(pending.shard.0)].config.has_tier => {
                self.coverage.point(Point::TierBehind);
                Ok(())
            }
            Unavailable::TierAway if self.nodes[0].seats[usize::from(pending.shard.0)].config.has_tier => Ok(()),
            Unavailable::Busy { .. } => {
                self.coverage.point(Point::Busy);
                Ok(())
            }
            Unavailable::SessionPoisoned if matches!(pending.asked, Asked::Append { .. }) => {
                self.coverage.point(Point::Poisoned);
                Ok(())
            }
            Unavailable::TierLate | Unavailable::Unheard
                if self.nodes[0].seats[usize::from(pending.shard.0)].config.has_tier =>
            {
                self.coverage.point(Point::ThroughUnheard);
                Ok(())
            }
            Unavailable::Draining if self.clients_stopped => Ok(()),
            Unavailable::Draining
            | Unavailable::SessionPoisoned
            | Unavailable::Storage
            | Unavailable::Conflict
            | Unavailable::TierBehind
            | Unavailable::TierAway
            | Unavailable::Behind
            | Unavailable::TierLate
            | Unavailable::NotLeading
            | Unavailable::Unheard => {
                broken(Rule::Answered, format!("unexpected reply to {:?}: {unavailable:?}", pending.asked))
            }
        }
    }

    fn judge_rejection(&mut self, node: usize, pending: &Pending, rejected: &Rejected) -> Result<(), Violation> {
        let since_us = pending.sent_us;
        let basins = &self.nodes[node].seats[0].truth.basins;
        let is_true = match rejected {
            Rejected::BasinNotFound(name) => basins.was_absent(name, since_us),
            Rejected::BasinExists(name) => basins.get(name).is_some() || basins.was_deleting(name, since_us),
            Rejected::TokenNotFound(id) => basins.tokens.was_absent(id, since_us),
            Rejected::TokenExists(id) => {
                self.coverage.point(Point::TokenTaken);
                // After a jump, the wall clock may have gone back by an unknown amount.
                let has_jumped = self.nodes[node].jumped_us.is_some_and(|at| at >= since_us);
                basins.tokens.was_taken(id, since_us, if has_jumped { 0 } else { pending.sent_wall_ms })
            }
            Rejected::TooManyBasins { basins_max } => {
                self.coverage.point(Point::BasinsFull);
                *basins_max == self.swarm.basins_max && basins.were_as_many(*basins_max, since_us)
            }
            Rejected::TooManyTokens | Rejected::TooManyStreams | Rejected::LastAdministrator(_) => false,
            Rejected::TokenEnded => match pending.asked {
                // The issuer was visible to workers but has since been revoked, or has expired by a clock that may have
                // jumped.
                Asked::IssueToken(_, Some(issuer)) => basins.tokens.may_have_ended(&issuer),
                _ => false,
            },
            Rejected::BasinDeleting(name) => match &pending.named {
                None => basins.was_deleting(name, since_us),
                Some(named) => basins.is_going(named.basin),
            },
            Rejected::StreamNotFound(..) => {
                let (group, named) = self.named(node, pending);
                // A session or follower addresses one incarnation, which may be gone although the name exists again.
                let is_another = pending.before.is_none_or(|b| group.stream(b.id).is_none())
                    || matches!(pending.asked, Asked::Append { .. } | Asked::Follow { .. });
                group.was_absent(named.basin, &named.stream, since_us) || is_another
            }
            Rejected::StreamExists(..) => {
                let (group, named) = self.named(node, pending);
                group.named(named.basin, &named.stream).is_some()
                    || group.was_deleting(named.basin, &named.stream, since_us)
            }
            Rejected::StreamDeleting(..) => {
                let (group, named) = self.named(node, pending);
                if matches!(pending.asked, Asked::Follow { .. }) {
                    self.coverage.point(Point::FollowClosed);
                    return Ok(());
                }
                group.was_deleting(named.basin, &named.stream, since_us)
            }
            Rejected::FencingTokenMismatch(token) => return self.judge_token_mismatch(node, pending, token.as_str()),
            Rejected::SeqNumMismatch(next) => return self.judge_seq_mismatch(node, pending, *next),
            Rejected::Unwritten(tail) => {
                let tail = *tail;
                return self.judge_tail(node, pending, None, tail);
            }
            Rejected::Invalid(_) => matches!(pending.asked, Asked::Append { .. }),
        };
        if is_true { Ok(()) } else { broken(Rule::Existence, format!("{:?}: {rejected}", pending.asked)) }
    }

    fn judge_token_mismatch(&mut self, node: usize, pending: &Pending, token: &str) -> Result<(), Violation> {
        self.coverage.point(match &pending.asked {
            Asked::Append { fencing_token: Some(token), .. } if is_of_a_lease(token) => Point::LeaseFencedOut,
            _ => Point::TokenMismatch,
        });
        let (group, named) = self.named(node, pending);
        let known = group.name(named.basin, &named.stream).cloned().unwrap_or_default();
        let ids = known.current.into_iter().chain(known.former.iter().copied());
        let was = |stream: &StreamTruth, id: StreamId| {
            let tokens = pending.before.filter(|b| b.id == id).map_or(1, |b| b.tokens);
            stream.token.was(&token.to_owned(), tokens)
        };
        if ids.filter_map(|id| group.stream_or_gone(id).map(|s| (s, id))).any(|(s, id)| was(s, id)) {
            return Ok(());
        }
        broken(Rule::ConditionsDurable, format!("stream `{}`: the reported token `{token}` was not durably active", named.stream))
    }

    fn judge_seq_mismatch(&mut self, node: usize, pending: &Pending, next: u64) -> Result<(), Violation> {
        self.coverage.point(Point::SeqMismatch);
        let (group, named) = self.named(node, pending);
        let known = group.name(named.basin, &named.stream).cloned().unwrap_or_default();
        let ids = known.current.into_iter().chain(known.former.iter().copied());
        let fits = |stream: &StreamTruth, id: StreamId| {
            let floor = pending.before.filter(|b| b.id == id).map_or(0, |b| b.tail);
            next >= floor && next <= stream.tail.seq_num
        };
        if ids.filter_map(|id| group.stream_or_gone(id).map(|s| (s, id))).any(|(s, id)| fits(s, id)) {
            return Ok(());
        }
        broken(Rule::ConditionsDurable, format!("stream `{}`: the reported next sequence number {next} is not durable", named.stream))
    }
}
