//! Routing of a request by stream name, from the group that owns the name to the shard of the stream's storage class
//! (see `model::claim`).
//!
//! ```text
//! name's group: claimed   -> send to the class shard with the create token -> reply
//!               pending   -> let the group upload the claim to the tier -> retry
//!               unclaimed, and the request creates the stream -> get a token from the class -> look the name up there
//!                 -> no stream: write a claim -> retry
//!                 -> a stream that a rewind has left without a claim: set it aside -> retry
//! class shard:  vacant    -> delete the claim -> not found, or retry
//! ```
//!
//! The requester may crash between any two steps. That leaves at most a claim without a stream, which the next request
//! cleans up.

use std::sync::Arc;

use model::claim::{Claim, CreateToken, Redirect};
use model::planted_bugs::planted;
use model::{Failure, Feature, FeatureLevel, GroupId, Rejected, ResolvedStreamConfig, Slot, StreamInfo, StreamName};

use super::claim_check::ClaimCheck;
use crate::event::{ClassRequest, Op, Reply, StreamSpec, Target};

/// The routing state machine of one request.
#[derive(Debug)]
pub struct ClassRouter {
    /// The original operation, addressed to the group that owns the name.
    op: Op,
    stage: RoutingStage,
    has_claimed: bool,
    level: FeatureLevel,
    /// The creation time of the stream that the class had at the previous attempt to claim the name.
    rival_created_ms: Option<u64>,
    set_aside: Option<StreamName>,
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
    /// This class, which has issued the token, is looking the name up.
    Rival(GroupId, CreateToken),
    /// The class has a stream of this name, which is being set aside.
    SettingAside(Box<ClaimCheck>),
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
    /// for this name. A wrong hint only costs time. `level` is that of the deployment.
    ///
    /// # Panics
    ///
    /// If `op` does not target a stream.
    #[must_use]
    pub fn begin(op: Op, hint: Option<GroupId>, level: FeatureLevel) -> (Self, Op) {
        // A deletion needs the stream's claim, so it must start at the name's group.
        let hint = hint.filter(|_| !matches!(op, Op::DeleteStream { .. }));
        let stage = hint.map_or(RoutingStage::NameOwner, RoutingStage::Hinted);
        let router = Self { op, stage, has_claimed: false, level, rival_created_ms: None, set_aside: None };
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
                self.stage = RoutingStage::Rival(group, create_token);
                let Target { basin_id, stream, .. } = self.target();
                let request = ClassRequest::Streams { basin_id: *basin_id, names: vec![stream.clone()] };
                RoutingStep::Send(Op::Class { group, request })
            }
            (RoutingStage::Rival(group, create_token), Ok(Reply::Streams(mut rows, _))) => {
                let rival = rows.pop().filter(|row| row.deleted_at_ms.is_none());
                match planted!(rival, HiddenStreamReturns => None) {
                    Some(rival) => self.on_rival(group, rival),
                    None => self.claim(group, create_token),
                }
            }
            (RoutingStage::SettingAside(mut check), Ok(reply)) => {
                self.set_aside = check.on_reply(reply);
                self.continue_check(check)
            }
            (RoutingStage::CreateToken(_) | RoutingStage::Rival(..), Ok(reply)) => {
                unreachable!("unexpected reply of a class shard: {reply:?}")
            }
            (RoutingStage::NameOwner, result)
            | (
                RoutingStage::CreateToken(_)
                | RoutingStage::Rival(..)
                | RoutingStage::SettingAside(_)
                | RoutingStage::Claim
                | RoutingStage::Note,
                result @ Err(_),
            ) => RoutingStep::Done(result, None),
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

    /// Returns the new name of the stream that the last step has set aside, if it has.
    pub const fn take_set_aside(&mut self) -> Option<StreamName> {
        self.set_aside.take()
    }

    fn claim(&mut self, class: GroupId, create_token: CreateToken) -> RoutingStep {
        self.stage = RoutingStage::Claim;
        let spec = StreamSpec { config: Arc::new(ResolvedStreamConfig::for_pending_claim(class)), cipher: None };
        RoutingStep::Send(Op::CreateStream { target: self.target().clone(), spec, request_key: Some(create_token.0) })
    }

    /// Handles a stream that the class has although its name was free. A new claim would lead to its records.
    fn on_rival(&mut self, class: GroupId, rival: StreamInfo) -> RoutingStep {
        // Usually another request has just created it. It has no claim only if the name is free a second time.
        if self.rival_created_ms.replace(rival.created_at_ms) != Some(rival.created_at_ms) {
            return RoutingStep::Send(self.op.clone());
        }
        let Target { group, basin_id, basin, stream, .. } = self.target();
        if !self.level.enables(Feature::LostAndFound) {
            let message = format!(
                "stream `{stream}` cannot be created in this storage class, which still has a stream of that name \
                 from before a restore; choose another name, or have an administrator finalize the upgrade with \
                 `millrace cluster finalize`"
            );
            return RoutingStep::Done(Err(Rejected::Invalid(message).into()), None);
        }
        let mut check = Box::new(ClaimCheck::new(class, *basin_id, Some(basin.clone())));
        check.add(rival, Some(*group));
        self.continue_check(check)
    }

    fn continue_check(&mut self, check: Box<ClaimCheck>) -> RoutingStep {
        let Some(op) = check.next_op() else { return RoutingStep::Send(self.op.clone()) };
        self.stage = RoutingStage::SettingAside(check);
        RoutingStep::Send(op)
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
