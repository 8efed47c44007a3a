//! Tests of joining, syncing, leaving and timeouts of dynamic members.

use model::kafka::ErrorCode;

use super::harness::*;
use crate::consumer_groups::GroupState::{CompletingRebalance, Empty, PreparingRebalance, Stable};
use crate::consumer_groups::*;

fn issue_id(host: &mut Host) -> Membership {
    let response = host.call(GroupOp::Join(JoinRequest { supports_member_id_required: true, ..consumer() }));
    let GroupResponse::MemberIdRequired(member_id) = response else { panic!("{response:?}") };
    Membership { identity: MemberIdentity { member_id, instance_id: None }, generation: -1 }
}

#[test]
fn only_the_leader_learns_the_members_and_followers_wait_for_its_assignment() {
    let mut host = Host::new();
    let waiters = [host.send(GroupOp::Join(consumer())), host.send(GroupOp::Join(consumer()))];
    host.advance(2 * DELAY_MS);
    let [leader, follower] = waiters.map(|waiter| host.joined(waiter));
    assert_eq!((leader.generation, leader.members.len(), follower.members.len()), (1, 2, 0));
    assert_eq!([&leader.leader, &follower.leader], [&leader.member_id; 2]);
    assert_eq!(leader.members[0].1, protocols(&["range"])[0].metadata);

    let waiter = host.send(GroupOp::Sync(sync_request(&follower)));
    assert_eq!(host.state(), (CompletingRebalance, 2));
    assert_eq!(host.heartbeat(&membership(&follower)), ErrorCode::None);
    assert!(host.waiting.contains(&waiter));
    host.send(GroupOp::Sync(sync_request(&leader)));
    assert_eq!(host.assignment(waiter), follower.member_id);

    let description = host.describe().unwrap();
    assert_eq!((description.state, description.protocol_name.as_str()), (Stable, "range"));
    assert_eq!(description.members[1].assignment, follower.member_id);
    assert_eq!(description.members[1].client_host, "/10.0.0.1");
}

#[test]
fn new_client_must_confirm_its_member_id() {
    let mut host = Host::new();
    let member = issue_id(&mut host);
    assert_eq!(member.identity.member_id, "client-00000000-0000-0000-0000-000000000000");
    assert_eq!(host.state(), (Empty, 0));
    assert_eq!(host.form([rejoin(&member)])[0].identity, member.identity);
}

#[test]
fn pending_member_delays_a_rebalance_until_its_session_ends() {
    let mut host = Host::new();
    let members = host.form([consumer()]);
    let pending = issue_id(&mut host);
    let waiter = host.send(GroupOp::Join(rejoin(&members[0])));
    host.advance(SESSION_MS - 1);
    assert!(host.waiting.contains(&waiter));
    host.advance(1);
    assert_eq!(host.joined(waiter).generation, 2);
    assert_eq!(host.call(GroupOp::Join(rejoin(&pending))), failed(ErrorCode::UnknownMemberId));
}

#[test]
fn initial_delay_is_extended_by_new_members_up_to_the_rebalance_timeout() {
    let mut host = Host::new();
    let waiter = host.send(GroupOp::Join(consumer()));
    host.advance(DELAY_MS - 1);
    assert!(host.waiting.contains(&waiter));
    host.advance(1);
    assert!(!host.waiting.contains(&waiter));

    let mut host = Host::new();
    let request = JoinRequest { rebalance_timeout_ms: 7_000, ..consumer() };
    for _ in 0..7 {
        assert!(host.responses.is_empty());
        host.send(GroupOp::Join(request.clone()));
        host.advance(1_000);
    }
    assert_eq!(host.state(), (CompletingRebalance, 7));
}

#[test]
fn members_learn_of_a_rebalance_from_their_heartbeats() {
    let mut host = Host::new();
    let old = host.form([consumer()]).remove(0);
    let new_join = host.send(GroupOp::Join(consumer()));
    assert_eq!(host.heartbeat(&old), ErrorCode::RebalanceInProgress);
    let waiter = host.send(GroupOp::Join(rejoin(&old)));
    let members = host.finish_rebalance(&[waiter, new_join]);
    assert_eq!(host.heartbeat(&members[0]), ErrorCode::None);
    assert_eq!(host.heartbeat(&old), ErrorCode::IllegalGeneration);
}

#[test]
fn stable_group_rebalances_for_its_leader_or_for_new_metadata_only() {
    let changed = |member| JoinRequest { protocols: protocols(&["sticky", "range"]), ..rejoin(member) };
    let mut host = Host::new();
    let members = host.form([consumer(), consumer()]);
    let waiter = host.send(GroupOp::Join(rejoin(&members[1])));
    assert_eq!((host.joined(waiter).generation, host.state().0), (1, Stable));
    // A cooperative member rejoins like this after it has given up partitions.
    host.send(GroupOp::Join(changed(&members[1])));
    assert_eq!(host.state(), (PreparingRebalance, 2));

    let mut host = Host::new();
    let members = host.form([consumer(), consumer()]);
    host.send(GroupOp::Join(rejoin(&members[0])));
    assert_eq!(host.state(), (PreparingRebalance, 2));
}

#[test]
fn repeated_join_replaces_the_waiting_one_or_repeats_the_response() {
    let mut host = Host::new();
    let member = issue_id(&mut host);
    let [first, second] = [0, 1].map(|_| host.send(GroupOp::Join(rejoin(&member))));
    assert_eq!(host.take(first), failed(ErrorCode::RebalanceInProgress));
    host.advance(DELAY_MS);
    assert_eq!(host.take(second), host.call(GroupOp::Join(rejoin(&member))));
}

#[test]
fn protocol_with_most_votes_among_the_common_ones_is_selected() {
    let cases: [(&[&[&str]], &str); 3] = [
        (&[&["a", "b"], &["b", "a"], &["c", "b", "a"]], "b"),
        (&[&["a", "b"], &["a", "b"], &["b"]], "b"),
        (&[&["b", "a"], &["a", "b"]], "b"),
    ];
    for (preferences, expected) in cases {
        let mut host = Host::new();
        host.form(preferences.iter().map(|names| JoinRequest { protocols: protocols(names), ..consumer() }));
        assert_eq!(host.describe().unwrap().protocol_name, expected);
    }
}

#[test]
fn invalid_joins_change_nothing() {
    let mut host = Host::new();
    let unknown = MemberIdentity { member_id: "unknown".into(), instance_id: None };
    let cases = [
        (JoinRequest { identity: unknown, ..consumer() }, ErrorCode::UnknownMemberId),
        (JoinRequest { session_timeout_ms: 5_999, ..consumer() }, ErrorCode::InvalidSessionTimeout),
        (JoinRequest { session_timeout_ms: 1_800_001, ..consumer() }, ErrorCode::InvalidSessionTimeout),
        (JoinRequest { protocols: Vec::new(), ..consumer() }, ErrorCode::InconsistentGroupProtocol),
        (JoinRequest { protocol_type: String::new(), ..consumer() }, ErrorCode::InconsistentGroupProtocol),
        (JoinRequest { protocols: protocols(&["a"; 17]), ..consumer() }, ErrorCode::InvalidRequest),
        (static_consumer(&"i".repeat(256)), ErrorCode::InvalidRequest),
        (JoinRequest { protocol_type: "connect".into(), ..consumer() }, ErrorCode::InconsistentGroupProtocol),
        (JoinRequest { protocols: protocols(&["other"]), ..consumer() }, ErrorCode::InconsistentGroupProtocol),
    ];
    for (request, error) in &cases[..7] {
        assert_eq!(host.call(GroupOp::Join(request.clone())), failed(*error));
    }
    assert!(host.store.rows.is_empty());
    host.form([consumer()]);
    for (request, error) in cases {
        assert_eq!(host.call(GroupOp::Join(request)), failed(error));
    }
    assert_eq!(host.state(), (Stable, 1));
    host.key = key("");
    assert_eq!(host.call(GroupOp::Join(consumer())), failed(ErrorCode::InvalidGroupId));
}

#[test]
fn empty_group_can_change_its_protocol_type() {
    let mut host = Host::new();
    let members = host.form([consumer()]);
    assert_eq!(host.leave(&members[0]), ErrorCode::None);
    assert_eq!(host.describe().unwrap().protocol_type, "consumer");
    let members = host.form([JoinRequest { protocol_type: "connect".into(), ..consumer() }]);
    assert_eq!((members[0].generation, host.describe().unwrap().protocol_type.as_str()), (3, "connect"));
}

#[test]
fn sync_is_checked_and_fails_when_a_rebalance_starts() {
    let mut host = Host::new();
    let waiters = [host.send(GroupOp::Join(consumer())), host.send(GroupOp::Join(consumer()))];
    host.advance(2 * DELAY_MS);
    let request = sync_request(&host.joined(waiters[1]));
    let old_generation = Membership { generation: 0, ..request.member.clone() };
    for (request, error) in [
        (SyncRequest { member: Membership::NONE, ..request.clone() }, ErrorCode::UnknownMemberId),
        (SyncRequest { member: old_generation, ..request.clone() }, ErrorCode::IllegalGeneration),
        (SyncRequest { protocol_name: Some("x".into()), ..request.clone() }, ErrorCode::InconsistentGroupProtocol),
        (SyncRequest { protocol_type: Some("x".into()), ..request.clone() }, ErrorCode::InconsistentGroupProtocol),
    ] {
        assert_eq!(host.call(GroupOp::Sync(request)), failed(error));
    }
    let waiter = host.send(GroupOp::Sync(request.clone()));
    host.send(GroupOp::Join(consumer()));
    assert_eq!(host.take(waiter), failed(ErrorCode::RebalanceInProgress));
    assert_eq!(host.call(GroupOp::Sync(request)), failed(ErrorCode::RebalanceInProgress));
}

#[test]
fn silent_member_is_removed_after_its_session_timeout_and_heartbeats_write_nothing() {
    let mut host = Host::new();
    let members = host.form([consumer(), consumer()]);
    let written_bytes = host.store.written_bytes;
    host.keep_alive(&members[1..], SESSION_MS - 1);
    assert_eq!((host.state(), host.store.written_bytes), ((Stable, 2), written_bytes));
    host.advance(1);
    assert_eq!(host.heartbeat(&members[0]), ErrorCode::UnknownMemberId);
    let waiter = host.send(GroupOp::Join(rejoin(&members[1])));
    assert_eq!(host.joined(waiter).leader, members[1].identity.member_id);
}

#[test]
fn member_that_sends_heartbeats_but_does_not_join_is_removed_after_the_rebalance_timeout() {
    let mut host = Host::new();
    let members = host.form([consumer(), consumer()]);
    let waiter = host.send(GroupOp::Join(rejoin(&members[0])));
    host.keep_alive(&members[1..], REBALANCE_MS - 1);
    assert_eq!(host.state(), (PreparingRebalance, 2));
    host.advance(1);
    assert_eq!(host.joined(waiter).members.len(), 1);
}

#[test]
fn member_that_sends_heartbeats_but_does_not_sync_is_removed_after_the_rebalance_timeout() {
    for syncing in [0, 1] {
        let mut host = Host::new();
        let waiters = [host.send(GroupOp::Join(consumer())), host.send(GroupOp::Join(consumer()))];
        host.advance(2 * DELAY_MS);
        let joins = waiters.map(|waiter| host.joined(waiter));
        host.send(GroupOp::Sync(sync_request(&joins[syncing])));
        host.keep_alive(&joins.each_ref().map(membership), REBALANCE_MS - 1);
        assert_eq!(host.state().1, 2);
        host.advance(1);
        assert_eq!(host.heartbeat(&membership(&joins[syncing])), ErrorCode::RebalanceInProgress);
        assert_eq!(host.heartbeat(&membership(&joins[1 - syncing])), ErrorCode::UnknownMemberId);
    }
}

#[test]
fn first_join_times_out_after_five_minutes() {
    let mut host = Host::new();
    let members = host.form([JoinRequest { rebalance_timeout_ms: 3_600_000, ..consumer() }]);
    let waiter = host.send(GroupOp::Join(consumer()));
    host.keep_alive(&members, 300_000);
    assert_eq!(host.take(waiter), failed(ErrorCode::UnknownMemberId));
}

#[test]
fn leave_reports_each_member_and_ends_a_join_phase_that_waited_for_them() {
    let mut host = Host::new();
    let members = host.form([consumer(), consumer()]);
    let pending = issue_id(&mut host);
    let waiter = host.send(GroupOp::Join(rejoin(&members[0])));
    let leaving = [&members[1], &members[1], &pending].map(|member| member.identity.clone());
    let expected = vec![ErrorCode::None, ErrorCode::UnknownMemberId, ErrorCode::None];
    assert_eq!(host.call(GroupOp::Leave(leaving.into())), GroupResponse::PerItem(expected));
    assert_eq!(host.joined(waiter).generation, 2);
}
