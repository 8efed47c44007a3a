//! Tests of the reconciler, with the real registry and a model of the groups.

use bytes::Bytes;
use coordinators::CoordinatorRequest;
use model::consumer::CursorKey;
use model::lineage::RESTORE_TERM_STEP;
use model::{BasinId, Unavailable};
use registry::{NewConsumer, Time};

use super::*;

const BASIN: BasinId = BasinId(1);

struct World {
    now_ms: u64,
    rows: BTreeMap<Bytes, Bytes>,
    view: RegistryView,
    /// The consumers of each group, with the start of their installation.
    groups: BTreeMap<GroupId, BTreeMap<ConsumerKey, ConsumerStart>>,
    down: Option<GroupId>,
    unused: Option<GroupId>,
    /// The group that has no room for more positions.
    full: Option<GroupId>,
    reconciler: ConsumerReconciler,
}

impl World {
    fn new() -> Self {
        let groups = [1, 2].map(|group| (GroupId(group), BTreeMap::new())).into();
        let reconciler = ConsumerReconciler::new(1);
        Self {
            now_ms: 0,
            rows: BTreeMap::new(),
            view: RegistryView::default(),
            groups,
            down: None,
            unused: None,
            full: None,
            reconciler,
        }
    }

    fn registry(&mut self, request: RegistryRequest) -> RegistryResponse {
        let before = self.rows.clone();
        let response = registry::handle(&mut self.rows, Time { mono_ms: 0, wall_ms: 0, term: 1 }, request);
        for key in before.keys().chain(self.rows.keys()).filter(|key| before.get(*key) != self.rows.get(*key)) {
            self.view.apply(key, self.rows.get(key).map(|value| &value[..]));
        }
        response
    }

    fn create(&mut self, name: &str) -> ConsumerKey {
        let start = ConsumerStart::Now;
        let cursor_key = CursorKey([0; 32]);
        let change =
            ConsumerChange::Create(NewConsumer { name: name.to_owned(), prefix: String::new(), start, cursor_key });
        let response = self.registry(RegistryRequest::Consumer { basin: BASIN, change });
        let RegistryResponse::Consumer(ConsumerOutcome::Created(id)) = response else { panic!("{response:?}") };
        ConsumerKey { basin: BASIN, id }
    }

    fn delete(&mut self, key: ConsumerKey) {
        let change = ConsumerChange::Delete { id: key.id, name: String::new() };
        self.registry(RegistryRequest::Consumer { basin: BASIN, change });
    }

    /// Executes an operation. A listing has one consumer on each page.
    fn execute(&mut self, op: Op) -> Result<Reply, Failure> {
        if let Op::Coordinator { request, .. } = op {
            let CoordinatorRequest::Registry(request) = *request else { panic!("not for the registry") };
            return Ok(Reply::Coordinator(Box::new(CoordinatorResponse::Registry(self.registry(request)))));
        }
        let Op::Consumer(request) = op else { panic!("not for a group") };
        if self.down == Some(request.group) {
            return Err(Unavailable::NotLeader.into());
        }
        if self.unused == Some(request.group) {
            return Ok(Reply::Consumer(ConsumerReply::UnusedClass));
        }
        let group = self.groups.get_mut(&request.group).unwrap();
        if let ConsumerAction::Install { consumer, start, .. } = request.action {
            group.entry(consumer).or_insert(start);
        } else if let ConsumerAction::Uninstall(key) = request.action {
            group.remove(&key);
        } else if let ConsumerAction::List(from) = request.action {
            let lag = ConsumerLag { records_behind: 5, ..ConsumerLag::default() };
            let is_over_budget = self.full == Some(request.group);
            let mut keys = group.range(from..).map(|(key, _)| *key);
            let first =
                keys.next().map(|key| InstalledConsumer { key, state: InstallState::Active, lag, is_over_budget });
            return Ok(Reply::Consumer(ConsumerReply::Installed {
                consumers: Vec::from_iter(first),
                next: keys.next(),
            }));
        }
        Ok(Reply::Done)
    }

    fn poll(&mut self) -> Vec<(GroupId, Op)> {
        self.reconciler.poll(self.now_ms, &self.view, &Vec::from_iter(self.groups.keys().copied()))
    }

    /// Runs the reconciler for some rounds of 100 ms.
    fn run(&mut self, rounds_count: u32) {
        for _ in 0..rounds_count {
            self.now_ms += 100;
            for (lane, op) in self.poll() {
                let result = self.execute(op);
                self.reconciler.on_reply(self.now_ms, &self.view, lane, result);
            }
        }
    }

    fn state(&self, key: ConsumerKey) -> Option<ConsumerState> {
        self.view.consumer(key).map(|consumer| consumer.state)
    }

    fn starts(&self, key: ConsumerKey) -> Vec<Option<ConsumerStart>> {
        self.groups.values().map(|group| group.get(&key).copied()).collect()
    }
}

#[test]
fn a_server_that_never_had_consumers_sends_nothing() {
    assert!(World::new().poll().is_empty());
}

#[test]
fn creation_and_deletion_wait_for_every_group() {
    let mut world = World::new();
    let key = world.create("c");
    world.down = Some(GroupId(2));
    world.run(50);
    assert_eq!(
        (world.state(key), world.starts(key)),
        (Some(ConsumerState::Creating), vec![Some(ConsumerStart::Now), None])
    );
    assert!(world.reconciler.lag(key).is_partial);
    world.down = None;
    world.run(50);
    assert_eq!((world.state(key), world.reconciler.lag(key).records_behind), (Some(ConsumerState::Active), 10));

    world.down = Some(GroupId(1));
    world.delete(key);
    world.run(50);
    assert_eq!(
        (world.state(key), world.starts(key)),
        (Some(ConsumerState::Deleting), vec![Some(ConsumerStart::Now), None])
    );
    world.down = None;
    world.run(50);
    assert_eq!((world.state(key), world.starts(key)), (None, vec![None, None]));
}

#[test]
fn only_a_new_consumer_is_deleted_when_a_group_has_no_room_for_positions() {
    let mut world = World::new();
    let old = world.create("old");
    world.run(10);
    world.full = Some(GroupId(2));
    let new = world.create("new");
    world.run(50);
    assert_eq!([old, new].map(|key| world.state(key)), [Some(ConsumerState::Active), None]);
}

#[test]
fn an_unused_class_delays_nothing_and_later_starts_at_its_first_record() {
    let mut world = World::new();
    world.unused = Some(GroupId(2));
    let kept = world.create("kept");
    let deleted = world.create("deleted");
    world.delete(deleted);
    world.run(10);
    assert_eq!((world.state(kept), world.state(deleted)), (Some(ConsumerState::Active), None));
    assert!(!world.reconciler.lag(kept).is_partial);
    world.unused = None;
    world.run(50);
    assert_eq!(world.starts(kept), [Some(ConsumerStart::Now), Some(ConsumerStart::Earliest)]);
    let later = world.create("later");
    world.run(10);
    assert_eq!(world.starts(later), [Some(ConsumerStart::Now); 2]);
}

#[test]
fn a_successor_finishes_the_work_and_undoes_late_requests() {
    for rounds_count in 0..10 {
        let mut world = World::new();
        let kept = world.create("kept");
        let deleted = world.create("deleted");
        world.run(rounds_count);
        let late = world.poll();
        world.reconciler = ConsumerReconciler::new(2);
        world.delete(deleted);
        world.run(50);
        assert_eq!(world.state(deleted), None);
        for (_, op) in late {
            world.execute(op).unwrap();
        }
        world.run(150);
        assert_eq!(world.state(kept), Some(ConsumerState::Active), "{rounds_count}");
        assert_eq!(world.starts(kept), [Some(ConsumerStart::Now); 2], "{rounds_count}");
        assert_eq!(world.starts(deleted), [None; 2], "{rounds_count}");
    }
}

#[test]
fn a_new_or_restored_group_delivers_all_of_its_records() {
    let mut world = World::new();
    let key = world.create("c");
    world.run(20);
    world.groups.extend([2, 3].map(|group| (GroupId(group), BTreeMap::new())));
    world.run(150);
    assert_eq!(world.starts(key), [ConsumerStart::Now, ConsumerStart::Earliest, ConsumerStart::Earliest].map(Some));
}

#[test]
fn a_consumer_that_only_the_view_lacks_keeps_its_positions() {
    let mut world = World::new();
    world.create("known");
    let stale = world.view.clone();
    let key = world.create("c");
    world.run(20);
    world.view = stale;
    world.reconciler = ConsumerReconciler::new(2);
    world.run(150);
    assert_eq!(world.starts(key), [Some(ConsumerStart::Now); 2]);
}

#[test]
fn a_consumer_that_is_newer_than_the_restored_registry_is_removed() {
    let mut world = World::new();
    let backup = (world.rows.clone(), world.view.clone());
    let key = world.create("c");
    world.run(20);
    (world.rows, world.view) = backup;
    world.reconciler = ConsumerReconciler::new(RESTORE_TERM_STEP + 1);
    world.run(20);
    assert_eq!(world.starts(key), [None; 2]);
    assert!(world.create("c").id > key.id);
}
