//! Tests that token changes are acknowledged only when durable and survive a crash, with or without a checkpoint.

use model::{Failure, Scope, SecretHash};

use super::*;
use crate::event::Op;
use crate::shard::test_harness::Rig;

fn id(text: &str) -> TokenId {
    TokenId::try_from(text).expect("valid")
}

fn token(text: &str, expires_at_ms: Option<u64>) -> Arc<AccessToken> {
    let id = id(text);
    let secret = SecretHash([9; 32]);
    let scope = Scope::all();
    Arc::new(AccessToken { expires_at_ms, ..AccessToken::new(id, secret, scope, 5) })
}

fn issue(token: Arc<AccessToken>) -> Op {
    Op::IssueToken { token, issuer: None }
}

fn revoke(id: TokenId) -> Op {
    Op::RevokeToken { id, last_administrator: LastAdministrator::Revocable }
}

fn ids(rig: &Rig) -> Vec<&str> {
    rig.shard.groups.metadata().applied.tokens.iter().map(|t| t.id.as_str()).collect()
}

fn rejected(reply: Reply) -> Rejected {
    match reply {
        Reply::Failed(Failure::Rejected(rejected)) => rejected,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_token_is_issued_once_and_revoked_once() {
    let mut rig = Rig::new();
    assert!(matches!(rig.request(issue(token("a", None))), Reply::Done));
    assert_eq!(rejected(rig.request(issue(token("a", None)))), Rejected::TokenExists(id("a")));
    assert!(matches!(rig.request(revoke(id("a"))), Reply::Done));
    assert_eq!(rejected(rig.request(revoke(id("a")))), Rejected::TokenNotFound(id("a")));
    assert!(matches!(rig.request(issue(token("a", None))), Reply::Done));
}

#[test]
fn token_replies_wait_until_the_change_is_durable() {
    let mut rig = Rig::new();
    let issued = rig.send(issue(token("a", None)));
    rig.step(crate::event::Event::BurstEnd);
    let again = rig.send(issue(token("a", None)));
    let revoked = rig.send(revoke(id("a")));
    let gone = rig.send(revoke(id("a")));
    for request in [issued, again, revoked, gone] {
        assert!(!rig.replies.contains_key(&request), "nothing is durable yet");
    }
    // After a crash now, none of these operations took effect.
    let (crashed, _) = Rig::recover(rig.disk.clone()).expect("intact");
    assert!(ids(&crashed).is_empty());
    rig.settle();
    assert!(matches!(rig.replies[&issued], Reply::Done) && matches!(rig.replies[&revoked], Reply::Done));
    assert_eq!(rejected(rig.replies.remove(&again).expect("the request has a reply")), Rejected::TokenExists(id("a")));
    assert_eq!(rejected(rig.replies.remove(&gone).expect("the request has a reply")), Rejected::TokenNotFound(id("a")));
}

#[test]
fn tokens_outlive_crashes_and_checkpoints() {
    let mut rig = Rig::new();
    for name in ["a", "b", "c"] {
        rig.request(issue(token(name, None)));
    }
    rig.request(revoke(id("b")));
    let (mut rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(ids(&rig), ["a", "c"]);
    let before = rig.shard.stats().checkpoints_total;
    let mut written = 0;
    while rig.shard.stats().checkpoints_total == before {
        rig.append("s", &[&[7; 100_000]]);
        written += 1;
        assert!(written < 100, "a checkpoint comes after 1 MiB");
    }
    rig.request(revoke(id("a")));
    rig.request(issue(token("d", Some(1))));
    let (rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(ids(&rig), ["c", "d"]);
    for sent in [token("c", None), token("d", Some(1))] {
        let expected = AccessToken { issued_by: Some(Vec::new()), ..AccessToken::clone(&sent) };
        assert_eq!(*stored(&rig, sent.id.as_str()), expected);
    }
}

#[test]
#[ignore = "slow"]
fn expired_token_blocks_neither_its_id_nor_the_limit() {
    let mut rig = Rig::new();
    let now_ms = rig.now.wall_ms;
    rig.request(issue(token("a", Some(now_ms))));
    assert!(matches!(rig.request(issue(token("a", None))), Reply::Done));
    rig.request(issue(token("old", Some(now_ms))));
    rig.no_invariant_checks = true;
    for n in 2..TOKENS_MAX {
        rig.request(issue(token(&format!("t{n}"), None)));
    }
    rig.no_invariant_checks = false;
    assert!(matches!(rig.request(issue(token("one-more", None))), Reply::Done), "the expired token is evicted");
    assert_eq!(rejected(rig.request(issue(token("two-more", None)))), Rejected::TooManyTokens);
    assert_eq!((ids(&rig).len(), ids(&rig).contains(&"old")), (TOKENS_MAX, false));
    rig.request(revoke(id("t5")));
    assert!(matches!(rig.request(issue(token("two-more", None))), Reply::Done));
}

#[test]
fn revoked_or_expired_token_cannot_issue_tokens() {
    let mut rig = Rig::new();
    let now_ms = rig.now.wall_ms;
    let issuer = token("issuer", None);
    let child = |name: &str, issuer: &Arc<AccessToken>| Op::IssueToken {
        token: token(name, None),
        issuer: Some(Arc::clone(issuer)),
    };
    rig.request(issue(Arc::clone(&issuer)));
    assert!(matches!(rig.request(child("before", &issuer)), Reply::Done));
    // Both requests are pending, so the second one's worker cannot know about the revocation yet.
    let revoked = rig.send(revoke_alone("issuer"));
    let late = rig.send(child("late", &issuer));
    rig.settle();
    assert!(matches!(rig.replies[&revoked], Reply::Done));
    assert_eq!(rejected(rig.replies.remove(&late).expect("the request has a reply")), Rejected::TokenNoLongerValid);
    // The ID now belongs to another token.
    let namesake = AccessToken { secret: SecretHash([1; 32]), ..AccessToken::clone(&issuer) };
    rig.request(issue(namesake.into()));
    assert_eq!(rejected(rig.request(child("late", &issuer))), Rejected::TokenNoLongerValid);
    let expired = token("expired", Some(now_ms));
    rig.request(issue(Arc::clone(&expired)));
    assert_eq!(rejected(rig.request(child("late", &expired))), Rejected::TokenNoLongerValid);
    assert_eq!(ids(&rig), ["before", "expired", "issuer"]);
}

#[test]
fn last_administrator_token_cannot_be_revoked() {
    let mut rig = Rig::new();
    let now_ms = rig.now.wall_ms;
    let guarded_revoke =
        |name: &str| Op::RevokeToken { id: id(name), last_administrator: LastAdministrator::Protected };
    let narrow = AccessToken {
        scope: Scope { basins: None, ..Scope::all() },
        ..AccessToken::clone(&token("manages-tokens-only", None))
    };
    for token in [token("a", None), token("b", None), token("expired", Some(now_ms)), narrow.into()] {
        rig.request(issue(token));
    }
    // The second revocation sees the first as pending.
    let first = rig.send(guarded_revoke("a"));
    let second = rig.send(guarded_revoke("b"));
    rig.settle();
    assert!(matches!(rig.replies[&first], Reply::Done));
    assert_eq!(
        rejected(rig.replies.remove(&second).expect("the request has a reply")),
        Rejected::LastAdministrator(id("b"))
    );
    for name in ["expired", "manages-tokens-only"] {
        assert!(matches!(rig.request(guarded_revoke(name)), Reply::Done), "{name} is not the last administrator");
    }
    let (mut rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(rejected(rig.request(guarded_revoke("b"))), Rejected::LastAdministrator(id("b")));
    assert!(matches!(rig.request(revoke(id("b"))), Reply::Done));
    assert!(ids(&rig).is_empty());
}

fn stored(rig: &Rig, name: &str) -> Arc<AccessToken> {
    Arc::clone(rig.shard.groups.metadata().applied.tokens.get(&id(name)).expect("the token exists"))
}

fn issue_by(rig: &Rig, issuer: &str, name: &str) -> Op {
    Op::IssueToken { token: token(name, None), issuer: Some(stored(rig, issuer)) }
}

/// Returns a shard in which each of these tokens has issued the next.
fn rig_with_chain(names: &[&str]) -> Rig {
    let mut rig = Rig::new();
    rig.request(issue(token(names[0], None)));
    for pair in names.windows(2) {
        assert!(matches!(rig.request(issue_by(&rig, pair[0], pair[1])), Reply::Done));
    }
    rig
}

fn revoke_alone(name: &str) -> Op {
    Op::RevokeTokenAlone { id: id(name), last_administrator: LastAdministrator::Revocable }
}

#[test]
fn a_revocation_includes_descendants_that_are_still_being_issued() {
    let mut rig = rig_with_chain(&["a", "b", "c"]);
    let early = rig.send(issue_by(&rig, "c", "early"));
    let late = issue_by(&rig, "c", "late");
    let revoked = rig.send(revoke(id("b")));
    let late = rig.send(late);
    rig.settle();
    assert!(matches!(rig.replies[&early], Reply::Done));
    assert!(matches!(&rig.replies[&revoked], Reply::TokensRevoked(ids) if *ids == [id("early"), id("c")]));
    assert_eq!(rejected(rig.replies.remove(&late).expect("the request has a reply")), Rejected::TokenNoLongerValid);
    let (rig, _) = Rig::recover(rig.disk).expect("intact");
    assert_eq!(ids(&rig), ["a"]);
}

#[test]
fn a_kept_token_belongs_to_its_remaining_issuers_and_not_to_a_namesake() {
    let mut rig = rig_with_chain(&["a", "b", "c"]);
    rig.request(revoke_alone("b"));
    rig.request(issue(AccessToken { created_at_ms: 6, ..AccessToken::clone(&token("b", None)) }.into()));
    assert!(matches!(rig.request(revoke(id("b"))), Reply::Done));
    assert_eq!(ids(&rig), ["a", "c"]);
    rig.request(revoke(id("a")));
    assert!(ids(&rig).is_empty());
}

#[test]
fn revoking_the_root_token_revokes_no_other() {
    let mut rig = rig_with_chain(&["root", "a"]);
    rig.request(revoke(id("root")));
    assert_eq!(ids(&rig), ["a"]);
}

#[test]
fn a_revocation_must_leave_an_administrator_that_does_not_descend_from_the_token() {
    let mut rig = rig_with_chain(&["a", "b"]);
    let last_administrator = LastAdministrator::Protected;
    let reply = rig.request(Op::RevokeToken { id: id("a"), last_administrator });
    assert_eq!(rejected(reply), Rejected::LastAdministrator(id("a")));
    rig.request(Op::RevokeTokenAlone { id: id("a"), last_administrator });
    assert_eq!(ids(&rig), ["b"]);
}

#[test]
fn only_valid_issuers_count_towards_the_length_of_a_chain() {
    let mut rig = rig_with_chain(&["0", "1", "2", "3", "4", "5", "6", "7", "8"]);
    assert!(matches!(rejected(rig.request(issue_by(&rig, "8", "9"))), Rejected::Invalid(_)));
    rig.request(revoke_alone("4"));
    assert!(matches!(rig.request(issue_by(&rig, "8", "9")), Reply::Done));
    rig.request(revoke(id("0")));
    assert!(ids(&rig).is_empty());
}

#[test]
#[ignore = "slow"]
fn one_revocation_removes_the_largest_number_of_tokens() {
    let mut rig = rig_with_chain(&["issuer"]);
    rig.no_invariant_checks = true;
    for n in 1..TOKENS_MAX {
        rig.send(issue_by(&rig, "issuer", &format!("{n:096}")));
        if n.is_multiple_of(100) {
            rig.settle();
        }
    }
    rig.settle();
    rig.no_invariant_checks = false;
    assert!(matches!(rig.request(revoke(id("issuer"))), Reply::TokensRevoked(ids) if ids.len() == TOKENS_MAX - 1));
    let (rig, _) = Rig::recover(rig.disk).expect("intact");
    assert!(ids(&rig).is_empty());
}
