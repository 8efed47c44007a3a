//! Routing of a request by stream name, from the group that owns the name to the shard of the stream's storage class
//! (see `model::claim`).
//!
//! ```text
//! name's group: claimed   -> send to the class shard with the create token -> reply
//!               unclaimed, and the request creates the stream -> get a token from the class -> write a claim -> retry
//! class shard:  vacant    -> delete the claim -> not found, or retry
//! ```
//!
//! The requester may crash between any two steps. That leaves at most a claim without a stream, which the next request
//! cleans up.

use std::sync::Arc;

use model::claim::{Claim, Elsewhere, Ticket};
use model::mutation::planted;
use model::{Failure, GroupId, Rejected, ResolvedStreamConfig, Slot};

use crate::event::{ClassAsk, Op, Reply, StreamSpec, Target};

/// The routing state machine of one request.
#[derive(Debug)]
pub struct Search {
    /// The original operation, addressed to the group that owns the name.
    op: Op,
    stage: Stage,
    has_claimed: bool,
}

/// The next action for the caller of a [`ClassRouter`].
#[derive(Debug)]
pub enum Next {
    /// Send this operation to the group that it names.
    Ask(Op),
    /// Send this operation after a delay, because other requests are claiming and releasing the name. The caller may
    /// also give up, since the request has had no effect.
    AskLater(Op),
    /// The final result, and the class group that holds the stream, if any.
    Done(Result<Reply, Failure>, Option<GroupId>),
}

/// The step whose reply is outstanding.
#[derive(Debug)]
enum Stage {
    /// The request went to the class that held the stream last time.
    Hinted(GroupId),
    /// The request went to the group that owns the name.
    Name,
    /// A create token was requested from this class.
    Ticket(GroupId),
    /// A claim was sent to the group that owns the name.
    Claim,
    /// The request went to the class that holds this claim.
    Class(Claim),
    /// The group that owns the name is deleting the claim. The boxed step follows whatever the result, because the next
    /// request cleans up a remaining claim.
    Release(Box<Next>),
}

impl Search {
    /// Starts routing, and returns the first operation to send. `hint` is the class that served the previous request
    /// for this name. A wrong hint only costs time.
    ///
    /// # Panics
    ///
    /// If `op` does not target a stream.
    #[must_use]
    pub fn begin(op: Op, hint: Option<GroupId>) -> (Self, Op) {
        // A deletion needs the stream's claim, so it must start at the name's group.
        let hint = hint.filter(|_| !matches!(op, Op::DeleteStream { .. }));
        let search = Self { op, stage: hint.map_or(Stage::Name, Stage::Hinted), has_claimed: false };
        let first = hint.map_or_else(|| search.op.clone(), |group| search.sent_to(group, Ticket::default()));
        (search, first)
    }

    /// Processes the result of the last operation and returns the next step.
    ///
    /// New streams of a class are spread over `shards_count` shards. The count is 0 while any node does not support
    /// class shards.
    pub fn answered(&mut self, answer: Result<Reply, Failure>, shards_count: impl FnOnce() -> u8) -> Next {
        match (std::mem::replace(&mut self.stage, Stage::Name), answer) {
            (Stage::Hinted(_), Err(Failure::Elsewhere(_)))
            | (Stage::Claim, Ok(_) | Err(Failure::Elsewhere(_) | Failure::Rejected(Rejected::StreamExists(..)))) => {
                Next::Ask(self.op.clone())
            }
            // The claim may already be deleted, and the name may belong to a new stream.
            (Stage::Hinted(_), Err(Failure::Rejected(Rejected::StreamDeleting(..)))) if planted!(true, HintOutlivesStream => false) => {
                Next::Ask(self.op.clone())
            }
            (Stage::Hinted(group), answer) => found_in(group, answer),
            (Stage::Name, Err(Failure::Elsewhere(Elsewhere::Claimed(claim)))) => {
                self.stage = Stage::Class(claim);
                Next::Ask(self.sent_to(claim.group, claim.ticket))
            }
            (Stage::Name, Err(Failure::Elsewhere(Elsewhere::Unclaimed(class)))) => {
                self.want_ticket(class, shards_count())
            }
            (Stage::Ticket(group), Ok(Reply::Ticket(ticket))) => {
                self.stage = Stage::Claim;
                let spec = StreamSpec { config: Arc::new(ResolvedStreamConfig::of_claim(group)), cipher: None };
                Next::Ask(Op::CreateStream { target: self.target().clone(), spec, request_key: Some(ticket.0) })
            }
            (Stage::Ticket(_), Ok(reply)) => unreachable!("unexpected reply to a create token request: {reply:?}"),
            (Stage::Name, answer) | (Stage::Ticket(_) | Stage::Claim, answer @ Err(_)) => Next::Done(answer, None),
            (Stage::Class(claim), answer) => self.class_answered(claim, answer),
            (Stage::Release(next), _) => *next,
        }
    }

    /// Returns the stream, as addressed to the group that owns its name.
    ///
    /// # Panics
    ///
    /// See [`ClassRouter::begin`].
    #[must_use]
    pub const fn target(&self) -> &Target {
        self.op.target().expect("the operation targets a stream")
    }

    fn want_ticket(&mut self, class: GroupId, shards_count: u8) -> Next {
        if shards_count == 0 {
            let why = "cannot create a stream of this storage class: a cluster node has no tier configured, or runs a \
             version without storage-class shards; configure or upgrade that node first";
            return Next::Done(Err(Rejected::Invalid(why.to_owned()).into()), None);
        }
        let Target { basin, stream, .. } = self.target();
        let group = class.for_slot(Slot::of(basin, stream), shards_count);
        self.stage = Stage::Ticket(group);
        let op = Op::OfClass { group, ask: ClassAsk::Ticket };
        if std::mem::replace(&mut self.has_claimed, true) { Next::AskLater(op) } else { Next::Ask(op) }
    }

    fn class_answered(&mut self, claim: Claim, answer: Result<Reply, Failure>) -> Next {
        let target = self.target();
        let not_found = || Rejected::StreamNotFound(target.basin.clone(), target.stream.clone()).into();
        let is_vacant = |failure: &Failure| {
            planted!(matches!(failure, Failure::Elsewhere(Elsewhere::Vacant)), ClaimReleasedEarly => {
                matches!(failure, Failure::Elsewhere(_) | Failure::Rejected(Rejected::StreamNotFound(..)))
            })
        };
        let then = match answer {
            // As for any deleted stream, the name becomes available once the claim is deleted.
            Err(failure) if is_vacant(&failure) && self.op.creates() => Next::AskLater(self.op.clone()),
            Err(failure) if is_vacant(&failure) => Next::Done(Err(not_found()), None),
            Ok(reply) if matches!(self.op, Op::DeleteStream { .. }) => Next::Done(Ok(reply), None),
            answer @ (Ok(_) | Err(_)) => return found_in(claim.group, answer),
        };
        let target = Target { incarnation: Some(claim.row), ..target.clone() };
        self.stage = Stage::Release(Box::new(then));
        Next::Ask(Op::DeleteStream { target })
    }

    fn sent_to(&self, group: GroupId, ticket: Ticket) -> Op {
        let mut sent = self.op.clone();
        let to = sent.target_mut().expect("the operation targets a stream");
        (to.group, to.ticket) = (group, ticket);
        sent
    }
}

/// Ends the routing with the result from a class shard.
fn found_in(group: GroupId, answer: Result<Reply, Failure>) -> Next {
    let has_it = matches!(answer, Ok(_) | Err(Failure::Rejected(_)));
    Next::Done(answer, has_it.then_some(group))
}
