//! The rules that connect access tokens and network policies (docs/contributors/design/access.md).
//!
//! Both belong to the metadata group, and each change is checked against the pending state of the other kind. Of a
//! concurrent issue and deletion, only the one that reaches the leader first can therefore succeed.

use model::network_policy::PolicyId;
use model::{AccessToken, Failure, Rejected, Unavailable};
use registry::has_policy;

use crate::keyed_rows::pending::{PendingRows, RowWriter};
use crate::shard::Dispatcher;
use crate::shard::groups::step::Step;

use crate::shard::groups::lookup::PendingFailure;

impl Dispatcher {
    /// Checks that a new token keeps the policy of its issuer, and that its policy exists.
    pub(super) fn check_token_policy(
        &self,
        step: &Step<'_>,
        token: &AccessToken,
        issuer: Option<&AccessToken>,
    ) -> Result<(), Failure> {
        if issuer.is_some_and(|issuer| issuer.network_policy.is_some() && issuer.network_policy != token.network_policy)
        {
            let reason = "an access token must have the network policy of the token that issues it";
            return Err(Rejected::Invalid(reason.to_owned()).into());
        }
        let Some(id) = &token.network_policy else { return Ok(()) };
        let group = step.groups.metadata();
        let pending = &group.leader_state.as_ref().expect("only a leader issues tokens").coordinators.rows;
        let exists_in =
            |rows: &PendingRows| has_policy(&rows.begin(&group.applied.keyed_rows, RowWriter::UNLIMITED), id);
        match (exists_in(&PendingRows::default()), exists_in(pending)) {
            (true, true) => Ok(()),
            (false, false) => Err(Rejected::PolicyNotFound(id.clone().into()).into()),
            // A pending row may still be lost, and the token could overtake it on the way to the log.
            (true, false) | (false, true) => Err(Unavailable::Conflict.into()),
        }
    }

    /// Checks that no token is bound to a policy that is about to be deleted.
    pub(crate) fn check_policy_unused(&mut self, step: &mut Step<'_>, id: &PolicyId) -> Result<(), PendingFailure> {
        let (pending, applied) = step.groups.metadata_mut().pending_and_applied();
        if pending.tokens.all(&applied.tokens).any(|token| token.network_policy.as_ref() == Some(id)) {
            let (_, index) = pending.tokens.count(&applied.tokens);
            return Err((Rejected::PolicyInUse(id.clone().into()).into(), step.groups.metadata_apply_point(index)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coordinators::CoordinatorResponse;
    use model::{Scope, SecretHash, TokenId};
    use registry::{PolicyOutcome, RegistryRequest, RegistryResponse};

    use super::*;
    use crate::event::{LastAdministrator, Op, Reply};
    use crate::shard::test_harness::Rig;

    fn office() -> PolicyId {
        "office.0000000000000001".parse().expect("valid")
    }

    fn create() -> Op {
        Op::registry(RegistryRequest::CreatePolicy { id: office(), cidrs: "10.0.0.0/8".parse().expect("valid") })
    }

    fn delete() -> Op {
        Op::registry(RegistryRequest::DeletePolicy { id: office() })
    }

    fn token(id: &str, network_policy: Option<PolicyId>) -> Arc<AccessToken> {
        Arc::new(AccessToken {
            network_policy,
            ..AccessToken::new(TokenId::try_from(id).expect("valid"), SecretHash([9; 32]), Scope::all(), 5)
        })
    }

    fn issue() -> Op {
        Op::IssueToken { token: token("bound", Some(office())), issuer: None }
    }

    /// Sends both requests before either is durable, and returns their replies.
    fn race(rig: &mut Rig, ops: [Op; 2]) -> [Reply; 2] {
        let sent = ops.map(|op| rig.send(op));
        rig.settle();
        sent.map(|to| rig.replies.remove(&to).expect("the request has a reply"))
    }

    fn is_deleted(reply: &Reply) -> bool {
        let deleted = CoordinatorResponse::Registry(RegistryResponse::Policy(PolicyOutcome::Deleted));
        matches!(reply, Reply::Coordinator(response) if **response == deleted)
    }

    #[test]
    fn a_pending_token_prevents_the_deletion_and_a_pending_revocation_allows_it() {
        let mut rig = Rig::new();
        rig.request(create());
        let [issued, deleted] = race(&mut rig, [issue(), delete()]);
        assert!(matches!(issued, Reply::Done));
        assert!(matches!(deleted, Reply::Failed(Failure::Rejected(Rejected::PolicyInUse(_)))));
        let id = token("bound", None).id.clone();
        let [_, deleted] =
            race(&mut rig, [Op::RevokeToken { id, last_administrator: LastAdministrator::Revocable }, delete()]);
        assert!(is_deleted(&deleted));
    }

    #[test]
    fn no_token_is_bound_to_a_policy_that_is_pending_or_missing() {
        let mut rig = Rig::new();
        for change in [create(), delete()] {
            let [_, issued] = race(&mut rig, [change, issue()]);
            assert!(matches!(issued, Reply::Failed(Failure::Unavailable(Unavailable::Conflict))));
        }
        assert!(matches!(rig.request(issue()), Reply::Failed(Failure::Rejected(Rejected::PolicyNotFound(_)))));
    }

    #[test]
    fn a_bound_token_cannot_issue_an_unbound_one() {
        let mut rig = Rig::new();
        rig.request(create());
        rig.request(issue());
        let child =
            |policy| Op::IssueToken { token: token("child", policy), issuer: Some(token("bound", Some(office()))) };
        assert!(matches!(rig.request(child(None)), Reply::Failed(Failure::Rejected(Rejected::Invalid(_)))));
        assert!(matches!(rig.request(child(Some(office()))), Reply::Done));
    }
}
