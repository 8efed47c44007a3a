//! Routing of a request by stream name, from the group that owns the name to the shard of the stream's storage class
//! (see `model::claim`).
//!
//! ```text
//! name's group: claimed   -> send to the class shard with the create token -> reply
//!               pending   -> let the group upload the claim to the tier -> retry
//!               unclaimed, and the request creates the stream -> get a token from the class -> write a claim -> retry
//! class shard:  vacant    -> delete the claim -> not found, or retry
//! ```
//!
//! The requester may crash between any two steps. That leaves at most a claim without a stream, which the next request
//! cleans up.

use std::sync::Arc;

use model::claim::{Claim, CreateToken, Redirect};
use model::planted_bugs::planted;
use model::{Failure, GroupId, Rejected, ResolvedStreamConfig, Slot};

use crate::event::{ClassRequest, Op, Reply, StreamSpec, Target};

/// The routing state machine of one request.
#[derive(Debug)]
pub struct ClassRouter {
    /// The original operation, addressed to the group that owns the name.
    op: Op,
    stage: RoutingStage,
    has_claimed: bool,
}

/// The next action for the caller of a [`ClassRouter`].
#[derive(Debug)]
pub enum RoutingStep {
    /// Send this operation to the group that it names.
    Send(Op),
    /// Send this operation after a delay, because other requests are claiming and releasing the name. The caller may
    /// also give up, since the request has had no effect.
    SendAfterDelay(Op),
    /// The final result, and the class group that holds the stream, if any.
    Done(Result<Reply, Failure>, Option<GroupId>),
}

/// The step whose reply is outstanding.
#[derive(Debug)]
enum RoutingStage {
    /// The request went to the class that held the stream last time.
    Hinted(GroupId),
    /// The request went to the group that owns the name.
    NameOwner,
    /// A create token was requested from this class.
    CreateToken(GroupId),
    /// A claim was sent to the group that owns the name.
    Claim,
    /// The group that owns the name is uploading a pending claim.
    Note,
    /// The request went to the class that holds this claim.
    Class(Claim),
    /// The group that owns the name is deleting the claim. The boxed step follows whatever the result, because the next
    /// request cleans up a remaining claim.
    Release(Box<RoutingStep>),
}

impl ClassRouter {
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
        let router = Self { op, stage: hint.map_or(RoutingStage::NameOwner, RoutingStage::Hinted), has_claimed: false };
        let first =
            hint.map_or_else(|| router.op.clone(), |group| router.readdressed_op(group, CreateToken::default()));
        (router, first)
    }

    /// Processes the result of the last operation and returns the next step.
    ///
    /// New streams of a class are spread over `shards_count` shards. The count is 0 while any node does not support
    /// class shards.
    pub fn on_result(&mut self, result: Result<Reply, Failure>, shards_count: impl FnOnce() -> u8) -> RoutingStep {
        match (std::mem::replace(&mut self.stage, RoutingStage::NameOwner), result) {
            (RoutingStage::Hinted(_), Err(Failure::Redirect(_)))
            | (
                RoutingStage::Claim,
                Ok(_) | Err(Failure::Redirect(_) | Failure::Rejected(Rejected::StreamExists(..))),
            )
            | (
                RoutingStage::Note,
                Ok(_) | Err(Failure::Rejected(Rejected::StreamNotFound(..) | Rejected::StreamDeleting(..))),
            ) => RoutingStep::Send(self.op.clone()),
            // The claim may already be deleted, and the name may belong to a new stream.
            (RoutingStage::Hinted(_), Err(Failure::Rejected(Rejected::StreamDeleting(..)))) => planted!(
                RoutingStep::Send(self.op.clone()),
                HintOutlivesStream => RoutingStep::Done(
                    Err(Rejected::StreamDeleting(self.target().basin.clone(), self.target().stream.clone()).into()),
                    None,
                )
            ),
            (RoutingStage::Hinted(group), result) => finish_with_class_result(group, result),
            (RoutingStage::NameOwner, Err(Failure::Redirect(Redirect::Claimed(claim)))) => {
                self.stage = RoutingStage::Class(claim);
                RoutingStep::Send(self.readdressed_op(claim.group, claim.create_token))
            }
            (RoutingStage::NameOwner, Err(Failure::Redirect(Redirect::Pending))) => {
                self.stage = RoutingStage::Note;
                RoutingStep::Send(Op::NoteClaim { target: self.target().clone() })
            }
            (RoutingStage::NameOwner, Err(Failure::Redirect(Redirect::Unclaimed(class)))) => {
                self.request_create_token(class, shards_count())
            }
            (RoutingStage::CreateToken(group), Ok(Reply::CreateToken(create_token))) => {
                self.stage = RoutingStage::Claim;
                let spec =
                    StreamSpec { config: Arc::new(ResolvedStreamConfig::for_pending_claim(group)), cipher: None };
                RoutingStep::Send(Op::CreateStream {
                    target: self.target().clone(),
                    spec,
                    request_key: Some(create_token.0),
                })
            }
            (RoutingStage::CreateToken(_), Ok(reply)) => {
                unreachable!("unexpected reply to a create token request: {reply:?}")
            }
            (RoutingStage::NameOwner, result)
            | (RoutingStage::CreateToken(_) | RoutingStage::Claim | RoutingStage::Note, result @ Err(_)) => {
                RoutingStep::Done(result, None)
            }
            (RoutingStage::Class(claim), result) => self.on_class_result(claim, result),
            (RoutingStage::Release(next), _) => *next,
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

    fn request_create_token(&mut self, class: GroupId, shards_count: u8) -> RoutingStep {
        if shards_count == 0 {
            let message = "cannot create a stream of this storage class: a cluster node has no tier configured, or runs a \
             version without storage-class shards; configure or upgrade that node first";
            return RoutingStep::Done(Err(Rejected::Invalid(message.to_owned()).into()), None);
        }
        let Target { basin, stream, .. } = self.target();
        let group = class.for_slot(Slot::of(basin, stream), shards_count);
        self.stage = RoutingStage::CreateToken(group);
        let op = Op::Class { group, request: ClassRequest::CreateToken };
        if std::mem::replace(&mut self.has_claimed, true) {
            RoutingStep::SendAfterDelay(op)
        } else {
            RoutingStep::Send(op)
        }
    }

    fn on_class_result(&mut self, claim: Claim, result: Result<Reply, Failure>) -> RoutingStep {
        let target = self.target();
        let not_found = || Rejected::StreamNotFound(target.basin.clone(), target.stream.clone()).into();
        let is_vacant = |failure: &Failure| {
            planted!(matches!(failure, Failure::Redirect(Redirect::Vacant)), ClaimReleasedEarly =>
                matches!(failure, Failure::Redirect(_) | Failure::Rejected(Rejected::StreamNotFound(..))))
        };
        let next_step = match result {
            // As for any deleted stream, the name becomes available once the claim is deleted.
            Err(failure) if is_vacant(&failure) && self.op.creates_stream() => {
                RoutingStep::SendAfterDelay(self.op.clone())
            }
            Err(failure) if is_vacant(&failure) => RoutingStep::Done(Err(not_found()), None),
            Ok(reply) if matches!(self.op, Op::DeleteStream { .. }) => RoutingStep::Done(Ok(reply), None),
            result @ (Ok(_) | Err(_)) => return finish_with_class_result(claim.group, result),
        };
        let target = Target { stream_id: Some(claim.row), ..target.clone() };
        self.stage = RoutingStage::Release(Box::new(next_step));
        RoutingStep::Send(Op::DeleteStream { target })
    }

    fn readdressed_op(&self, group: GroupId, create_token: CreateToken) -> Op {
        let mut op = self.op.clone();
        let to = op.target_mut().expect("the operation targets a stream");
        to.group = group;
        to.create_token = create_token;
        op
    }
}

/// Ends the routing with the result from a class shard.
fn finish_with_class_result(group: GroupId, result: Result<Reply, Failure>) -> RoutingStep {
    let has_stream = matches!(result, Ok(_) | Err(Failure::Rejected(_)));
    RoutingStep::Done(result, has_stream.then_some(group))
}
