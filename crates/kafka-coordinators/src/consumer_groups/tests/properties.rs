//! A property test: clients act in any order, with failovers and timeouts in between.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::kafka::ErrorCode;
use proptest::prelude::*;
use registry::store::RowKind;

use super::harness::*;
use crate::consumer_groups::*;

/// Clients 0 to 2 are dynamic. Clients 3 and 4 share an instance ID, and client 5 has its own.
const INSTANCES: [Option<&str>; 6] = [None, None, None, Some("a"), Some("a"), Some("b")];
const PREFERENCES: [&[&str]; 4] = [&["range"], &["range", "sticky"], &["sticky", "range"], &["sticky"]];

#[derive(Debug, Clone)]
enum Action {
    Join(usize, usize),
    Restart(usize),
    Sync(usize),
    Commit(usize),
    Leave(usize),
    /// All clients follow the protocol for one round.
    Round,
    Advance(u64),
    Failover,
}

#[derive(Default)]
struct Client {
    member_id: String,
    joined: Option<Joined>,
}

struct World {
    host: Host,
    clients: [Client; INSTANCES.len()],
    /// The client of each waiting join or sync, and the generation that it had.
    senders: BTreeMap<u64, (usize, i32)>,
    /// The protocol of each generation that a client has seen.
    generations: BTreeMap<i32, String>,
    /// The number of failovers before each generation was first seen.
    terms: BTreeMap<i32, u32>,
    term: u32,
    /// The instance ID or the dynamic client that received each assignment.
    owners: BTreeMap<Bytes, String>,
    committed: i64,
}

fn action() -> impl Strategy<Value = Action> {
    let client = 0..INSTANCES.len();
    prop_oneof![
        5 => (client.clone(), 0..PREFERENCES.len()).prop_map(|(client, names)| Action::Join(client, names)),
        1 => client.clone().prop_map(Action::Restart),
        3 => client.clone().prop_map(Action::Sync),
        4 => client.clone().prop_map(Action::Commit),
        1 => client.prop_map(Action::Leave),
        5 => Just(Action::Round),
        3 => prop_oneof![4 => 0..2 * DELAY_MS, 1 => 0..REBALANCE_MS].prop_map(Action::Advance),
        2 => Just(Action::Failover),
    ]
}

impl World {
    fn new() -> Self {
        let (clients, senders, generations, terms, owners) = Default::default();
        Self { host: Host::new(), clients, senders, generations, terms, term: 0, owners, committed: 0 }
    }

    fn claim(&self, client: usize) -> Membership {
        let Client { member_id, joined } = &self.clients[client];
        let identity = MemberIdentity { member_id: member_id.clone(), instance_id: INSTANCES[client].map(Into::into) };
        Membership { identity, generation: joined.as_ref().map_or(0, |joined| joined.generation) }
    }

    fn send(&mut self, client: usize, op: GroupOp) {
        let generation = self.claim(client).generation;
        self.senders.insert(self.host.send(op), (client, generation));
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Join(client, names) => {
                let protocols = protocols(PREFERENCES[names]);
                let supports_member_id_required = client > 0;
                let request = JoinRequest { protocols, supports_member_id_required, ..rejoin(&self.claim(client)) };
                self.send(client, GroupOp::Join(request));
            }
            Action::Restart(client) => self.clients[client] = Client::default(),
            Action::Sync(client) => self.sync(client),
            Action::Commit(client) => self.commit(client),
            Action::Leave(client) => _ = self.host.leave(&self.claim(client)),
            Action::Round => (0..INSTANCES.len()).for_each(|client| self.follow_protocol(client)),
            Action::Advance(delay_ms) => self.host.advance(delay_ms),
            Action::Failover => self.fail_over(),
        }
        for (waiter, response) in std::mem::take(&mut self.host.responses) {
            let (client, generation) = self.senders.remove(&waiter).unwrap();
            self.receive(client, generation, response);
        }
        self.host.coordinator.usage();
        assert_eq!(self.host.offsets().first().map_or(0, |it| it.offset), self.committed);
    }

    fn follow_protocol(&mut self, client: usize) {
        if self.clients[client].member_id.is_empty() || self.senders.values().any(|(sender, _)| *sender == client) {
            return;
        }
        let is_current = self.host.heartbeat(&self.claim(client)) == ErrorCode::None;
        self.act(if is_current { Action::Sync(client) } else { Action::Join(client, 1) });
    }

    fn sync(&mut self, client: usize) {
        let Some(joined) = &self.clients[client].joined else { return };
        let mut request = SyncRequest { member: self.claim(client), ..sync_request(joined) };
        for (id, assignment) in &mut request.assignments {
            *assignment = format!("{} {id}", joined.generation).into();
        }
        self.send(client, GroupOp::Sync(request));
    }

    fn commit(&mut self, client: usize) {
        let claim = self.claim(client);
        if self.host.commit(&claim, vec![offset("t", 0, self.committed + 1)]) == ErrorCode::None {
            self.committed += 1;
            assert!(claim.generation >= self.newest_generation(), "a deposed member committed");
        }
    }

    fn fail_over(&mut self) {
        let stable = self.host.describe().filter(|description| description.state == GroupState::Stable);
        self.host.fail_over();
        self.term += 1;
        assert!(stable.is_none() || stable == self.host.describe());
    }

    fn receive(&mut self, client: usize, generation: i32, response: GroupResponse) {
        if let GroupResponse::Joined(joined) = response {
            assert!(joined.generation >= self.newest_generation());
            let protocol = self.generations.entry(joined.generation).or_insert_with(|| joined.protocol_name.clone());
            assert!(*protocol == joined.protocol_name && !protocol.is_empty());
            // Only a stable group can continue its generation under another coordinator.
            let is_continued = *self.terms.entry(joined.generation).or_insert(self.term) != self.term;
            assert!(!is_continued || self.host.state().0 == GroupState::Stable, "a generation was repeated");
            self.clients[client] = Client { member_id: joined.member_id.clone(), joined: Some(joined) };
        } else if let GroupResponse::Synced(synced) = response {
            assert!(synced.assignment.starts_with(format!("{generation} ").as_bytes()), "{synced:?}");
            let owner = INSTANCES[client].map_or_else(|| client.to_string(), str::to_owned);
            assert_eq!(*self.owners.entry(synced.assignment).or_insert_with(|| owner.clone()), owner);
        } else if let GroupResponse::MemberIdRequired(member_id) = response {
            self.clients[client] = Client { member_id, joined: None };
        } else if response == failed(ErrorCode::UnknownMemberId) {
            self.clients[client] = Client::default();
        }
    }

    fn newest_generation(&self) -> i32 {
        self.generations.last_key_value().map_or(0, |(generation, _)| *generation)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn generations_assignments_and_offsets_stay_consistent(actions in prop::collection::vec(action(), 0..150)) {
        let mut world = World::new();
        // The offset keeps the group, and with it the generation, from expiring.
        world.host.commit(&Membership::NONE, vec![offset("t", 0, 0)]);
        actions.into_iter().for_each(|action| world.act(action));

        // Without clients, every request gets a response and all members disappear.
        world.host.advance(10 * REBALANCE_MS);
        prop_assert!(world.host.waiting.is_empty());
        prop_assert_eq!(world.host.coordinator.usage(), (0, 0));
        prop_assert_eq!(world.host.rows_count(RowKind::GroupMember), 0);
        prop_assert!(world.host.form([consumer()])[0].generation > world.newest_generation());
    }
}
