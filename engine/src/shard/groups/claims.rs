//! Standard and Express streams: both sides of the *claim* that reserves such a stream's name in a Raft group (see
//! `model::claim`).
//!
//! The group that owns a stream name holds a claim and redirects requests to the storage-class shard. That shard issues
//! single-use create tokens and creates a stream only for a valid token.
//!
//! In all other respects a storage-class shard is an ordinary shard with one group and one voter, whose driver keeps
//! the log in object storage. See docs/contributors/design/tier.md#storage-classes.

use std::collections::BTreeSet;

use model::claim::{Claim, CreateToken, Redirect};
use model::config::ResolvedStreamConfig;
use model::planted_bugs::planted;
use model::{GroupId, Rejected, Unavailable};

use crate::event::{ClassRequest, Reply, ReplyTo, StreamSpec, Target};
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::Groups;
use crate::shard::groups::group::ApplyPoint;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::step::Step;
use crate::shard::step_budget::LIST_COST;

/// The create tokens that a storage-class shard has issued. They expire when the shard changes owner, so they are not
/// persisted.
#[derive(Debug, Default)]
pub(crate) struct CreateTokens {
    issued_count: u64,
    /// The tokens that can still create a stream.
    valid: BTreeSet<CreateToken>,
}

impl Groups {
    /// Returns the result of a name lookup, or a redirect if another group is responsible for the stream.
    pub(super) fn redirect_if_claimed(
        &self,
        slot: GroupSlot,
        target: &Target,
        found: Option<StreamRef>,
    ) -> Result<Option<StreamRef>, PendingFailure> {
        if target.group.is_class_group() {
            if target.create_token.term() > self.groups[slot].replica.term() {
                // Another node has taken over the storage-class shard.
                return Err((Unavailable::NotLeader.into(), ApplyPoint::Immediate));
            }
            let has_valid_token = || self.create_tokens.valid.contains(&target.create_token);
            let needs_no_claim = found.is_some() || target.basin_id == model::lost_found::BASIN_ID;
            return if needs_no_claim || has_valid_token() { Ok(found) } else { Err(vacant_failure()) };
        }
        let Some(stream_ref) = found else { return Ok(None) };
        let stream = self.stream(stream_ref);
        let Some(group) = stream.config().claimed_by() else { return Ok(found) };
        let redirect = if stream.config().is_pending_claim() {
            Redirect::Pending
        } else {
            let create_token = CreateToken(stream.applied.request_key.unwrap_or(0));
            Redirect::Claimed(Claim { group, row: stream_ref.id, create_token })
        };
        Err((redirect.into(), self.apply_point(stream_ref)))
    }

    /// Returns the row and the class group of the name's claim, if it is applied and still pending.
    pub(crate) fn find_pending_claim(&self, target: &Target) -> Option<(StreamRef, GroupId)> {
        let slot = self.slot(target.group)?;
        let id = self.groups[slot].applied.streams.find(target.basin_id, &target.stream)?;
        let config = self.groups[slot].view(id)?.config();
        config.claimed_by().filter(|_| config.is_pending_claim()).map(|class| (StreamRef { slot, id }, class))
    }

    /// Rejects the creation of a stream that belongs to another group. On a storage-class shard, this consumes the
    /// create token whether or not it succeeds.
    pub(crate) fn check_stream_placement(
        &mut self,
        config: &ShardConfig,
        target: &Target,
        spec: &StreamSpec,
    ) -> Result<(), PendingFailure> {
        if !target.group.is_class_group() {
            let home = config.class_group_for(&spec.config);
            return home.map_or(Ok(()), |group| Err((Redirect::Unclaimed(group).into(), ApplyPoint::Immediate)));
        }
        let is_its_class = config.class_of(&spec.config) == target.group.class();
        if self.consume_create_token(target) && is_its_class { Ok(()) } else { Err(vacant_failure()) }
    }

    /// Invalidates the request's create token. Returns true if the token was still valid.
    pub(crate) fn consume_create_token(&mut self, target: &Target) -> bool {
        let valid = &mut self.create_tokens.valid;
        planted!(valid.remove(&target.create_token), CreateTokenReused => valid.contains(&target.create_token))
    }

    /// Rejects a configuration that would move a stream into or out of a storage class that has its own shard.
    pub(crate) fn check_class_unchanged(
        &self,
        config: &ShardConfig,
        stream_ref: StreamRef,
        new: &ResolvedStreamConfig,
    ) -> Result<(), PendingFailure> {
        let is_unchanged = config.class_of(self.stream(stream_ref).config()) == config.class_of(new);
        if is_unchanged || (config.class_group().is_none() && config.class_group_for(new).is_none()) {
            return Ok(());
        }
        let reason = "the storage class of a stream cannot be changed: create a stream of the other class, and copy the \
         records into it (`s2 read` piped into `s2 append`)";
        Err((Rejected::Invalid(reason.to_owned()).into(), self.apply_point(stream_ref)))
    }
}

impl Step<'_> {
    /// Handles a request that only a storage-class shard receives.
    pub(crate) fn handle_class_request(&mut self, to: ReplyTo, request: ClassRequest) {
        let slot = self.groups.slots().next().expect("a storage-class shard has one group");
        match request {
            ClassRequest::CreateToken => {
                let term = self.groups[slot].replica.term();
                let CreateTokens { issued_count, valid } = &mut self.groups.create_tokens;
                let token = CreateToken(CreateToken::first(term).0 + *issued_count);
                *issued_count += 1;
                valid.insert(token);
                if valid.len() > VALID_TOKENS_MAX {
                    valid.pop_first();
                }
                self.effects.reply(to, Reply::CreateToken(token));
            }
            ClassRequest::Streams { basin_id, names } => {
                self.cx.work.add((1 + names.len() as u64) * LIST_COST);
                let streams = &self.groups[slot].applied.streams;
                let found = names.iter().filter_map(|name| streams.get(streams.find(basin_id, name)?));
                self.effects.reply(to, Reply::Streams(found.map(|stream| stream.info()).collect(), false));
            }
            ClassRequest::SetAside { former, created_ms } => self.stage_set_aside(slot, to, &former, created_ms),
            ClassRequest::Storage(scope) => self.meter_storage(to, scope, None),
        }
    }
}

fn vacant_failure() -> PendingFailure {
    (Redirect::Vacant.into(), ApplyPoint::Immediate)
}

/// The maximum number of valid create tokens. Beyond it the oldest is invalidated, and its holder requests another.
const VALID_TOKENS_MAX: usize = 1 << 16;
