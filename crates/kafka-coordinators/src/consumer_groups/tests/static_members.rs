//! Tests of static membership (KIP-345 and KIP-814).

use model::kafka::ErrorCode;

use super::harness::*;
use crate::consumer_groups::GroupState::{CompletingRebalance, Empty, PreparingRebalance, Stable};
use crate::consumer_groups::*;

fn with_instance(member: &Membership, instance_id: &str) -> Membership {
    let mut member = member.clone();
    member.identity.instance_id = Some(instance_id.into());
    member
}

#[test]
fn restarted_member_keeps_its_assignment_and_fences_its_old_id_across_a_failover() {
    let mut host = Host::new();
    let members = host.form([static_consumer("a"), static_consumer("b")]);
    let waiter = host.send(GroupOp::Join(static_consumer("b")));
    let joined = host.joined(waiter);
    assert_eq!((joined.generation, joined.skip_assignment), (1, false));
    assert!(joined.member_id.starts_with("b-") && joined.member_id != members[1].identity.member_id);
    host.fail_over();
    let waiter = host.send(GroupOp::Sync(sync_request(&joined)));
    assert_eq!(host.assignment(waiter), members[1].identity.member_id);

    let old = with_instance(&members[1], "b");
    assert_eq!(host.heartbeat(&old), ErrorCode::FencedInstanceId);
    assert_eq!(host.commit(&old, vec![offset("t", 0, 1)]), ErrorCode::FencedInstanceId);
    assert_eq!(host.call(GroupOp::Join(rejoin(&old))), failed(ErrorCode::FencedInstanceId));
    assert_eq!(host.leave(&old), ErrorCode::FencedInstanceId);
    assert_eq!(host.heartbeat(&with_instance(&members[0], "c")), ErrorCode::UnknownMemberId);
    assert_eq!(host.state(), (Stable, 2));
}

#[test]
fn restarted_leader_skips_the_assignment_or_does_not_learn_that_it_leads() {
    let mut host = Host::new();
    host.form([static_consumer("a"), static_consumer("b")]);
    let waiter = host.send(GroupOp::Join(static_consumer("a")));
    let new = host.joined(waiter);
    assert_eq!((&new.leader, new.skip_assignment, new.members.len()), (&new.member_id, true, 2));

    let waiter = host.send(GroupOp::Join(JoinRequest { supports_skip_assignment: false, ..static_consumer("a") }));
    let old = host.joined(waiter);
    assert_eq!((&old.leader, old.skip_assignment, old.members.len()), (&new.member_id, false, 0));
    host.fail_over();
    assert_eq!(host.state(), (Stable, 2));
}

#[test]
fn restart_that_changes_the_selected_protocol_causes_a_rebalance() {
    let request = |names| JoinRequest { protocols: protocols(names), ..static_consumer("a") };
    let mut host = Host::new();
    host.form([request(&["range", "sticky"])]);
    let waiter = host.send(GroupOp::Join(request(&["sticky", "range"])));
    let joined = host.joined(waiter);
    assert_eq!((joined.generation, joined.protocol_name.as_str()), (2, "sticky"));
}

#[test]
fn restart_during_a_rebalance_fences_the_waiting_requests() {
    let mut host = Host::new();
    let waiters = ["a", "b", "b"].map(|instance| host.send(GroupOp::Join(static_consumer(instance))));
    assert_eq!(host.take(waiters[1]), failed(ErrorCode::FencedInstanceId));
    host.advance(2 * DELAY_MS);
    let request = sync_request(&host.joined(waiters[2]));
    let sync = host.send(GroupOp::Sync(request));
    host.send(GroupOp::Join(static_consumer("b")));
    assert_eq!(host.take(sync), failed(ErrorCode::FencedInstanceId));
    assert_eq!(host.state(), (PreparingRebalance, 2));
}

#[test]
fn absent_member_stays_in_the_next_generation_but_does_not_lead() {
    let mut host = Host::new();
    host.form([JoinRequest { session_timeout_ms: 600_000, ..static_consumer("a") }]);
    let waiter = host.send(GroupOp::Join(consumer()));
    host.advance(REBALANCE_MS);
    let joined = host.joined(waiter);
    assert_eq!((&joined.leader, host.state()), (&joined.member_id, (CompletingRebalance, 2)));
}

#[test]
fn join_phase_that_no_member_joins_lasts_until_the_sessions_end() {
    let mut host = Host::new();
    let request = |instance| JoinRequest { rebalance_timeout_ms: 0, ..static_consumer(instance) };
    let members = host.form([request("a"), consumer()]);
    host.leave(&members[1]);
    host.advance(SESSION_MS - 1);
    assert_eq!(host.state(), (PreparingRebalance, 1));
    host.advance(1);
    assert_eq!(host.state(), (Empty, 0));
}

#[test]
fn administrator_removes_a_member_by_its_instance_id() {
    let mut host = Host::new();
    host.form([static_consumer("a")]);
    assert_eq!(host.leave(&with_instance(&Membership::NONE, "b")), ErrorCode::UnknownMemberId);
    assert_eq!(host.leave(&with_instance(&Membership::NONE, "a")), ErrorCode::None);
    assert_eq!(host.state(), (Empty, 0));
}
