//! Both sides of a storage-class claim (see `model::claim`).
//!
//! The group that owns a stream name holds a claim and redirects requests to the storage-class shard. That shard issues
//! single-use create tokens and creates a stream only for a valid token.
//!
//! In all other respects a storage-class shard is an ordinary shard with one group and one voter, whose driver keeps
//! the log in object storage. See ADR 0031.

use std::collections::BTreeSet;

use model::claim::{Claim, Elsewhere, Ticket as ClaimTicket};
use model::config::ResolvedStreamConfig;
use model::mutation::planted;
use model::{GroupId, Rejected, Unavailable};

use crate::event::{ClassAsk, Effects, Reply, ReplyTo, StreamSpec, Target};
use crate::shard::append::{Place, Refusal};
use crate::shard::group::Ticket;
use crate::shard::{Shard, ShardConfig, work};

/// The create tokens that a storage-class shard has issued. They expire when the shard changes owner, so they are not
/// persisted.
#[derive(Debug, Default)]
pub(crate) struct Tickets {
    given_count: u64,
    /// The tokens that can still create a stream.
    open: BTreeSet<ClaimTicket>,
}

impl ShardConfig {
    /// Returns the class's group if this is a storage-class shard.
    pub(crate) fn class(&self) -> Option<GroupId> {
        self.routes.data_groups().first().copied().filter(|group| group.is_of_class())
    }

    /// Returns the first group of the storage class that a new stream with this configuration belongs to, if that class
    /// has a shard.
    fn home_of(&self, config: &ResolvedStreamConfig) -> Option<GroupId> {
        GroupId::of_class(self.class_of(config)).filter(|group| self.routes.shard(*group).is_some())
    }
}

impl Shard {
    /// Returns the result of a name lookup, or a redirect if another group is responsible for the stream.
    pub(crate) fn unless_elsewhere(&self, target: &Target, found: Option<Place>) -> Result<Option<Place>, Refusal> {
        if target.group.is_of_class() {
            if target.ticket.term() > self.state.groups[0].replica.term() {
                // Another node has taken over the storage-class shard.
                return Err((Unavailable::NotLeading.into(), Ticket::AT_ONCE));
            }
            let may_come = || self.tickets.open.contains(&target.ticket);
            return if found.is_some() || may_come() { Ok(found) } else { Err(vacant()) };
        }
        let Some(place) = found else { return Ok(None) };
        let row = self.stream(place).agreed;
        let Some(group) = row.config.claimed_by() else { return Ok(found) };
        let claim = Claim { group, row: row.id, ticket: ClaimTicket(row.request_key.unwrap_or(0)) };
        Err((Elsewhere::Claimed(claim).into(), self.ticket(place)))
    }

    /// Rejects the creation of a stream that belongs to another group. On a storage-class shard, this consumes the
    /// create token whether or not it succeeds.
    pub(crate) fn take_in(&mut self, target: &Target, spec: &StreamSpec) -> Result<(), Refusal> {
        if !target.group.is_of_class() {
            let home = self.config.home_of(&spec.config);
            return home.map_or(Ok(()), |group| Err((Elsewhere::Unclaimed(group).into(), Ticket::AT_ONCE)));
        }
        let is_its_class = self.config.class_of(&spec.config) == target.group.class();
        if self.spend_ticket(target) && is_its_class { Ok(()) } else { Err(vacant()) }
    }

    /// Invalidates the request's create token. Returns true if the token was still valid.
    pub(crate) fn spend_ticket(&mut self, target: &Target) -> bool {
        let open = &mut self.tickets.open;
        planted!(open.remove(&target.ticket), TicketUsedAgain => open.contains(&target.ticket))
    }

    /// Rejects a configuration that would move a stream into or out of a storage class that has its own shard.
    pub(crate) fn keeps_class(&self, place: Place, new: &ResolvedStreamConfig) -> Result<(), Refusal> {
        let stays = self.config.class_of(self.stream(place).config()) == self.config.class_of(new);
        if stays || (self.config.class().is_none() && self.config.home_of(new).is_none()) {
            return Ok(());
        }
        let why = "the storage class of a stream cannot be changed: create a stream of the other class, and copy the \
         records into it (`s2 read` piped into `s2 append`)";
        Err((Rejected::Invalid(why.to_owned()).into(), self.ticket(place)))
    }

    /// Handles a request that only a storage-class shard receives.
    pub(crate) fn ask_class(&mut self, to: ReplyTo, ask: ClassAsk, effects: &mut Effects) {
        let group = &self.state.groups[0];
        match ask {
            ClassAsk::Ticket => {
                let Tickets { given_count, open } = &mut self.tickets;
                let ticket = ClaimTicket(ClaimTicket::first(group.replica.term()).0 + *given_count);
                *given_count += 1;
                open.insert(ticket);
                if open.len() > OPEN_MAX {
                    open.pop_first();
                }
                effects.reply(to, Reply::Ticket(ticket));
            }
            ClassAsk::Streams { basin_id, names } => {
                self.work.add((1 + names.len() as u64) * work::LISTED);
                let catalog = &group.agreed.catalog;
                let found = names.iter().filter_map(|name| catalog.get(catalog.find(basin_id, name)?));
                effects.reply(to, Reply::Streams(found.map(|stream| stream.info()).collect(), false));
            }
            ClassAsk::Storage(of) => self.meter_storage(to, of, effects),
        }
    }
}

fn vacant() -> Refusal {
    (Elsewhere::Vacant.into(), Ticket::AT_ONCE)
}

/// The maximum number of valid create tokens. Beyond it the oldest is invalidated, and its holder requests another.
const OPEN_MAX: usize = 1 << 16;
