//! A request for a stream by its name, on its way from the group of that name to the shard of its class (`model::claim`).
//!
//! ```text
//! group of the name: claimed -> class, with the ticket -> the answer
//!                    unclaimed, and it is to be created -> a ticket from the class -> a claim -> once more
//! class: vacant -> the claim is deleted -> not found, or once more
//! ```
//! Whoever asks may end between any two of these. What he leaves is a claim without a stream, which the next one finds.

use std::sync::Arc;

use model::claim::{Claim, Elsewhere, Ticket};
use model::mutation::planted;
use model::{Failure, GroupId, Rejected, ResolvedStreamConfig, Slot};

use crate::event::{ClassAsk, Op, Reply, StreamSpec, Target};

/// One such request.
#[derive(Debug)]
pub struct Search {
    /// For the group of the name.
    op: Op,
    stage: Stage,
    has_claimed: bool,
}

/// What whoever searches has to do.
#[derive(Debug)]
pub enum Next {
    /// Ask the group that this names.
    Ask(Op),
    /// The same in a while: others claim the name and let go of it. Or give up; nothing has happened.
    AskLater(Op),
    /// It is answered, and by this class if that has the stream.
    Done(Result<Reply, Failure>, Option<GroupId>),
}

/// Who has been asked.
#[derive(Debug)]
enum Stage {
    /// The class that had the stream the last time.
    Hinted(GroupId),
    /// The group of the name.
    Name,
    /// This class, for a ticket.
    Ticket(GroupId),
    /// The group of the name, for a claim.
    Claim,
    /// The class that has claimed it.
    Class(Claim),
    /// The group of the name, to delete the claim. This follows whatever it says: if the claim stays, the next one finds it.
    Release(Box<Next>),
}

impl Search {
    /// Begins one, and says what to ask first. `hint` is the class that has answered the last one for this name: a wrong one costs time only.
    ///
    /// # Panics
    /// When the op is for no stream.
    #[must_use]
    pub fn begin(op: Op, hint: Option<GroupId>) -> (Self, Op) {
        // Whoever deletes a stream needs its claim.
        let hint = hint.filter(|_| !matches!(op, Op::DeleteStream { .. }));
        let search = Self { op, stage: hint.map_or(Stage::Name, Stage::Hinted), has_claimed: false };
        let first = hint.map_or_else(|| search.op.clone(), |group| search.sent_to(group, Ticket::default()));
        (search, first)
    }

    /// Takes the answer to what was asked last. New streams of a class are spread over `shards_count` shards; none while some node does not know classes.
    pub fn answered(&mut self, answer: Result<Reply, Failure>, shards_count: impl FnOnce() -> u8) -> Next {
        match (std::mem::replace(&mut self.stage, Stage::Name), answer) {
            (Stage::Hinted(_), Err(Failure::Elsewhere(_)))
            | (Stage::Claim, Ok(_) | Err(Failure::Elsewhere(_) | Failure::Rejected(Rejected::StreamExists(..)))) => {
                Next::Ask(self.op.clone())
            }
            // Its claim may be gone already, and the name another stream's.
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
            (Stage::Ticket(_), Ok(reply)) => unreachable!("the request for a ticket was answered with {reply:?}"),
            (Stage::Name, answer) | (Stage::Ticket(_) | Stage::Claim, answer @ Err(_)) => Next::Done(answer, None),
            (Stage::Class(claim), answer) => self.class_answered(claim, answer),
            (Stage::Release(next), _) => *next,
        }
    }

    /// The stream, as the group of its name is asked for it.
    ///
    /// # Panics
    /// As [`Search::begin`].
    #[must_use]
    pub const fn target(&self) -> &Target {
        self.op.target().expect("it is for a stream")
    }

    fn want_ticket(&mut self, class: GroupId, shards_count: u8) -> Next {
        if shards_count == 0 {
            let why = "a node of the cluster has no tier, or runs a version that does not know where this storage class is kept: see to that first";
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
            // The name is free when the claim has gone, like any that was deleted.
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
        let to = sent.target_mut().expect("it is for a stream");
        (to.group, to.ticket) = (group, ticket);
        sent
    }
}

/// What a class has answered ends the search.
fn found_in(group: GroupId, answer: Result<Reply, Failure>) -> Next {
    let has_it = matches!(answer, Ok(_) | Err(Failure::Rejected(_)));
    Next::Done(answer, has_it.then_some(group))
}
