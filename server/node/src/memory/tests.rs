//! Tests of the memory budget: fair shares, wait queues, and the release of all charges.

use std::future::Future as _;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use proptest::prelude::*;

use super::*;

/// Creates a budget with pools of 4, 1 and 3 MiB.
fn new_budget() -> (Rc<WorkerMemoryBudget>, Arc<WorkerMetrics>) {
    let metrics: Arc<WorkerMetrics> = Arc::default();
    (WorkerMemoryBudget::new(8 << 20, Arc::clone(&metrics)), metrics)
}

fn basin_client(budget: &Rc<WorkerMemoryBudget>, basin: u64) -> Rc<BudgetClient> {
    budget.connect().for_request(&Access::Open, Some(BasinId(basin)))
}

const MIB: usize = 1 << 20;

/// Takes charges of 64 KiB plus one byte until one is rejected.
fn charge_until_full(budget_client: &Rc<BudgetClient>, category: MemoryCategory) -> Vec<Charge> {
    std::iter::from_fn(|| budget_client.try_charge(category, SMALL_BYTES + 1)).collect()
}

fn bytes(charges: &[Charge]) -> usize {
    charges.iter().map(Charge::bytes).sum()
}

#[test]
fn one_connection_gets_half_and_each_further_one_half_of_the_rest() {
    let (budget, _) = new_budget();
    let mut held = Vec::new();
    for (nth, expected_mib) in [(1, 2.0), (2, 1.0), (3, 0.5)] {
        let budget_client = budget.connect();
        held.push(charge_until_full(&budget_client, MemoryCategory::Bodies));
        let got = bytes(held.last().expect("just pushed")) as f64 / MIB as f64;
        assert!((expected_mib - 0.1..=expected_mib + 0.01).contains(&got), "connection {nth} got {got} MiB");
    }
    assert!(budget.connect().try_charge(MemoryCategory::Bodies, 100 << 10).is_some(), "some memory always remains");
}

#[test]
fn a_basin_leaves_a_fifth_to_others_on_however_many_connections() {
    let (budget, _) = new_budget();
    let held: Vec<_> =
        (0..50).map(|_| charge_until_full(&basin_client(&budget, 1), MemoryCategory::Sessions)).collect();
    let got: usize = held.iter().map(|held| bytes(held)).sum();
    assert!((2 * MIB..=3 * MIB * 5 / 6).contains(&got), "{got}");
    assert!(basin_client(&budget, 2).try_charge(MemoryCategory::Sessions, 200 << 10).is_some());
    drop(held);
    assert!(basin_client(&budget, 1).try_charge(MemoryCategory::Sessions, MIB).is_some());
}

#[test]
fn a_running_session_does_not_overtake_one_that_waits_for_the_same_share() {
    let (budget, _) = new_budget();
    let category = MemoryCategory::Sessions;
    let cx = Context::from_waker(Waker::noop());
    let [running, starting] = [(); 2].map(|()| basin_client(&budget, 1));
    let _others = basin_client(&budget, 1).force_charge(category, 2 * MIB);
    let reply = running.force_charge(category, MIB / 2);
    let mut waiter = MemoryWaiter::default();
    assert!(waiter.poll(&starting, category, MIB / 4, &cx).is_pending());
    drop(reply);
    assert!(running.try_charge_optional(category, MIB / 2).is_none());
    assert!(MemoryWaiter::default().poll(&running, category, MIB / 2, &cx).is_pending());
    assert!(waiter.poll(&starting, category, MIB / 4, &cx).is_ready());
}

#[tokio::test(start_paused = true)]
async fn a_new_session_waits_for_as_long_as_the_queue_advances() {
    let (budget, _) = new_budget();
    let category = MemoryCategory::Sessions;
    let _others = budget.connect().force_charge(category, 2 * MIB);
    let session = async || {
        let charge = budget.connect().charge_or_wait(category, MIB).await;
        tokio::time::sleep(MEMORY_WAIT_MAX * 3 / 4).await;
        charge.is_ok()
    };
    assert_eq!(futures_util::future::join_all((0..5).map(|_| session())).await, [true; 5]);

    let _stalled = budget.connect().force_charge(category, MIB);
    let started = tokio::time::Instant::now();
    assert!(budget.connect().charge_or_wait(category, MIB).await.is_err());
    assert_eq!(started.elapsed(), MEMORY_WAIT_MAX);
}

/// Queues `count` connections of a basin for a quarter of a MiB each.
fn queue_sessions(budget: &Rc<WorkerMemoryBudget>, basin: u64, count: usize) -> Vec<MemoryWaiter> {
    let cx = Context::from_waker(Waker::noop());
    let queue = |_| {
        let mut waiter = MemoryWaiter::default();
        assert!(waiter.poll(&basin_client(budget, basin), MemoryCategory::Sessions, MIB / 4, &cx).is_pending());
        waiter
    };
    (0..count).map(queue).collect()
}

#[test]
fn the_oldest_waiter_for_a_share_is_served_first_in_a_queue_of_any_length() {
    let category = MemoryCategory::Sessions;
    let cx = Context::from_waker(Waker::noop());
    for count in 1..100 {
        let (budget, _) = new_budget();
        let _others = basin_client(&budget, 1).force_charge(category, 2 * MIB);
        let reply = basin_client(&budget, 1).force_charge(category, MIB / 2);
        let mut waiters = queue_sessions(&budget, 1, count);
        drop(reply);
        assert!(waiters[0].poll(&basin_client(&budget, 1), category, MIB / 4, &cx).is_ready(), "{count} waiters");
    }
}

#[test]
fn a_long_queue_for_one_share_does_not_hide_another_holder() {
    let category = MemoryCategory::Sessions;
    let cx = Context::from_waker(Waker::noop());
    let (budget, _) = new_budget();
    let _whole_share = basin_client(&budget, 1).force_charge(category, 5 * MIB / 2);
    let rest = basin_client(&budget, 3).force_charge(category, MIB / 2);
    let _crowd = queue_sessions(&budget, 1, 100);
    let mut other = queue_sessions(&budget, 2, 1);
    drop(rest);
    for _ in 0..4 {
        budget.wake_waiters(MemoryPool::Sessions);
    }
    assert!(other[0].poll(&basin_client(&budget, 2), category, MIB / 4, &cx).is_ready());
}

#[test]
fn frequent_polls_of_old_waiters_do_not_hide_another_holder() {
    let category = MemoryCategory::Sessions;
    let cx = Context::from_waker(Waker::noop());
    let (budget, _) = new_budget();
    let _whole_share = basin_client(&budget, 1).force_charge(category, 5 * MIB / 2);
    let rest = basin_client(&budget, 3).force_charge(category, MIB / 2);
    let mut crowd = queue_sessions(&budget, 1, 200);
    let mut other = queue_sessions(&budget, 2, 1);
    drop(rest);
    for _ in 0..10 {
        assert!(crowd[0].poll(&basin_client(&budget, 1), category, MIB / 4, &cx).is_pending());
    }
    assert!(other[0].poll(&basin_client(&budget, 2), category, MIB / 4, &cx).is_ready());
}

#[test]
fn what_a_connection_already_holds_counts_for_its_latest_client() {
    let (budget, _) = new_budget();
    let connection = budget.connect();
    let charge = connection.force_charge(MemoryCategory::Requests, 4 * MIB * 9 / 10);
    let other = budget.connect();
    other.count_for(Holder(2), false);
    connection.count_for(Holder(2), false);
    assert!(!other.has_share_left(MemoryPool::Requests));
    assert!(other.can_charge(MemoryCategory::Requests, REQUEST_BYTES), "the next request may be another client's");
    connection.count_for(Holder(3), false);
    assert!(other.has_share_left(MemoryPool::Requests));
    drop(charge);
}

#[test]
fn small_holders_may_slightly_exceed_the_limit() {
    let (budget, _) = new_budget();
    let _full = budget.connect().force_charge(MemoryCategory::Bodies, 4 * MIB);
    let small = budget.connect();
    let charge = small.try_charge(MemoryCategory::Bodies, SMALL_BYTES);
    assert!(charge.is_some() && small.try_charge(MemoryCategory::Bodies, 1).is_none());
    assert!(budget.connect().try_charge(MemoryCategory::Bodies, SMALL_BYTES + 1).is_none());
}

#[test]
fn shares_are_forgotten_with_their_last_charge() {
    let (budget, _) = new_budget();
    let budget_client = basin_client(&budget, 1);
    assert!(Rc::ptr_eq(&budget_client, &budget_client.for_request(&Access::Open, Some(BasinId(1)))));
    let other = budget_client.for_request(&Access::Open, Some(BasinId(2)));
    let charge = other.force_charge(MemoryCategory::Acks, 10);
    drop((budget_client, other));
    assert_eq!(budget.shares.borrow().len(), 1);
    drop(charge);
    assert!(budget.shares.borrow().is_empty());
}

#[test]
fn a_pool_takes_nothing_from_another() {
    let (budget, _) = new_budget();
    let _over = budget.connect().force_charge(MemoryCategory::Sessions, 9 * MIB);
    assert!(budget.connect().try_charge(MemoryCategory::Sessions, 1).is_none());
    assert!(budget.connect().try_charge(MemoryCategory::Reads, MIB).is_some());
    assert!(budget.connect().try_charge(MemoryCategory::Bodies, 4 * MIB).is_some());
}

/// A waker that counts its wake-ups.
#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct TestWaiter {
    budget_client: Rc<BudgetClient>,
    bytes: usize,
    waiter: MemoryWaiter,
    woken: Arc<WakeCounter>,
}

impl TestWaiter {
    fn new(budget: &Rc<WorkerMemoryBudget>, bytes: usize) -> Self {
        let mut waiting =
            Self { budget_client: budget.connect(), bytes, waiter: MemoryWaiter::default(), woken: Arc::default() };
        assert!(waiting.poll().is_none(), "the pool is full");
        waiting
    }

    fn poll(&mut self) -> Option<Charge> {
        let waker = Waker::from(Arc::clone(&self.woken));
        match self.waiter.poll(&self.budget_client, MemoryCategory::Sessions, self.bytes, &Context::from_waker(&waker))
        {
            Poll::Ready(charge) => Some(charge),
            Poll::Pending => None,
        }
    }

    fn is_woken(&self) -> bool {
        self.woken.0.load(Ordering::Relaxed) > 0
    }
}

#[test]
fn waiters_are_woken_in_order_while_they_fit() {
    let (budget, _) = new_budget();
    let mut full = budget.connect().force_charge(MemoryCategory::Sessions, 3 * MIB);
    let mut waiting: Vec<_> = (0..10).map(|_| TestWaiter::new(&budget, MIB)).collect();
    full.resize(MIB);
    let woken: Vec<_> = waiting.iter().map(TestWaiter::is_woken).collect();
    assert_eq!(woken, [vec![true; 2], vec![false; 8]].concat());
    let second = waiting[1].poll().expect("the waiter was woken");
    let first = waiting[0].poll().expect("the waiter was woken");
    drop((second, first));
    assert!(waiting[2].is_woken() && waiting[3].is_woken() && !waiting[4].is_woken());
}

#[test]
fn large_waiter_is_not_overtaken_by_small_ones() {
    let (budget, _) = new_budget();
    let mut full = budget.connect().force_charge(MemoryCategory::Sessions, 3 * MIB);
    let mut large = TestWaiter::new(&budget, MIB);
    let small = TestWaiter::new(&budget, MIB / 4);
    full.resize(3 * MIB - MIB / 2);
    assert!(!large.is_woken() && !small.is_woken());
    assert!(
        budget.connect().try_charge(MemoryCategory::Sessions, MIB / 4).is_none(),
        "new charges do not overtake either"
    );
    assert!(
        budget.connect().try_charge(MemoryCategory::Sessions, SMALL_BYTES).is_some(),
        "very small charges do overtake"
    );
    full.resize(MIB);
    assert!(large.is_woken() && small.is_woken());
    assert!(large.poll().is_some());
}

#[test]
fn waiter_over_its_share_does_not_block_others() {
    let (budget, _) = new_budget();
    let mut greedy = TestWaiter {
        budget_client: budget.connect(),
        bytes: MIB,
        waiter: MemoryWaiter::default(),
        woken: Arc::default(),
    };
    let _much = greedy.budget_client.force_charge(MemoryCategory::Sessions, 2 * MIB);
    assert!(greedy.poll().is_none());
    assert!(budget.connect().try_charge(MemoryCategory::Sessions, MIB / 2).is_some());
}

#[test]
fn dropping_a_woken_waiter_wakes_the_next() {
    let (budget, _) = new_budget();
    let mut full = budget.connect().force_charge(MemoryCategory::Sessions, 3 * MIB);
    let first = TestWaiter::new(&budget, MIB);
    let mut second = TestWaiter::new(&budget, MIB);
    full.resize(2 * MIB);
    assert!(first.is_woken() && !second.is_woken());
    drop(first);
    assert!(second.is_woken() && second.poll().is_some());
}

#[test]
fn woken_waiter_that_does_not_poll_is_skipped() {
    let (budget, _) = new_budget();
    let mut full = budget.connect().force_charge(MemoryCategory::Sessions, 3 * MIB);
    let mut first = TestWaiter::new(&budget, MIB);
    let mut second = TestWaiter::new(&budget, MIB);
    full.resize(2 * MIB);
    assert!(first.is_woken() && !second.is_woken());
    budget.tick(1);
    assert!(second.is_woken());
    let second = second.poll().expect("the waiter was woken");
    assert!(first.poll().is_none());
    drop(second);
    assert!(first.poll().is_some());
}

#[tokio::test(start_paused = true)]
async fn wait_for_memory_is_bounded() {
    let (budget, _) = new_budget();
    let all = budget.connect().force_charge(MemoryCategory::Reads, MIB);
    let budget_client = budget.connect();
    assert!(budget_client.charge_or_wait(MemoryCategory::Reads, 2 * SMALL_BYTES).await.is_err());
    let release = async {
        tokio::time::sleep(MEMORY_WAIT_MAX / 2).await;
        drop(all);
    };
    let (got, ()) = tokio::join!(budget_client.charge_or_wait(MemoryCategory::Reads, MIB), release);
    assert!(got.is_ok());
}

#[test]
fn full_pool_requests_eviction_once_per_pass() {
    let (budget, _) = new_budget();
    let poll = || pin!(budget.wait_for_pressure()).poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending());
    let _over = budget.connect().force_charge(MemoryCategory::Bodies, 5 * MIB);
    assert_eq!(poll(), Poll::Ready(vec![MemoryPool::Inbound]));
    assert!(poll().is_pending());
    assert!(budget.connect().try_charge(MemoryCategory::Inputs, 1).is_none());
    assert_eq!(poll(), Poll::Ready(vec![MemoryPool::Inbound]));
}

#[test]
fn blocked_waiter_requests_eviction_every_second() {
    let (budget, _) = new_budget();
    let poll = || pin!(budget.wait_for_pressure()).poll(&mut Context::from_waker(Waker::noop()));
    let _most = budget.connect().force_charge(MemoryCategory::Sessions, 2 * MIB + MIB / 2);
    let _large = TestWaiter::new(&budget, MIB);
    let _small = TestWaiter::new(&budget, MIB / 4);
    assert_eq!(poll(), Poll::Ready(vec![MemoryPool::Sessions]));
    assert!(poll().is_pending());
    budget.tick(1);
    assert_eq!(poll(), Poll::Ready(vec![MemoryPool::Sessions]), "connections may have stalled since the last pass");
}

#[test]
fn prefetch_and_new_delayed_waiters_do_not_trigger_eviction() {
    let (budget, _) = new_budget();
    let poll = || pin!(budget.wait_for_pressure()).poll(&mut Context::from_waker(Waker::noop()));
    let _most = budget.connect().force_charge(MemoryCategory::Sessions, 2 * MIB + MIB / 2);
    let budget_client = budget.connect();
    assert!(budget_client.try_charge_optional(MemoryCategory::Sessions, MIB).is_none() && poll().is_pending());
    let mut patient =
        TestWaiter { budget_client, bytes: MIB, waiter: MemoryWaiter::with_delayed_eviction(), woken: Arc::default() };
    for second in 1..=eviction::STALL_SECS {
        assert!(patient.poll().is_none() && poll().is_pending());
        budget.tick(second);
    }
    assert_eq!(poll(), Poll::Ready(vec![MemoryPool::Sessions]));
}

#[test]
fn small_holder_blocked_by_others_requests_eviction() {
    let (budget, _) = new_budget();
    let poll = || pin!(budget.wait_for_pressure()).poll(&mut Context::from_waker(Waker::noop()));
    let _most = budget.connect().force_charge(MemoryCategory::Sessions, 2 * MIB + MIB / 2);
    let budget_client = budget.connect();
    let _some = budget_client.force_charge(MemoryCategory::Sessions, MIB / 4);
    assert!(poll().is_pending() && budget_client.try_charge(MemoryCategory::Sessions, MIB / 8).is_none());
    assert_eq!(
        poll(),
        Poll::Ready(vec![MemoryPool::Sessions]),
        "a quarter MiB is free, and the charge would exceed that share"
    );
}

#[test]
fn single_byte_reads_do_not_count_as_progress() {
    use bytes::Buf as _;
    let (budget, _) = new_budget();
    let budget_client = budget.connect();
    let mut chunk =
        chunk::ResponseChunk::new(vec![0; MIB].into(), budget_client.force_charge(MemoryCategory::Reads, MIB));
    let is_stuck = |now| budget_client.account().has_stalled_output(now, 60);
    assert!(is_stuck(62) && !is_stuck(60));
    budget.tick(50);
    chunk.advance(1);
    assert!(is_stuck(62));
    chunk.advance(32 << 10);
    assert!(!is_stuck(62) && is_stuck(112));
    drop(chunk);
    assert_eq!(budget.usage(MemoryPool::Responses).0, 0);
}

/// An operation on the charges of a few budget clients.
#[derive(Debug, Clone)]
enum ChargeOp {
    Try(usize, MemoryCategory, usize),
    Force(usize, MemoryCategory, usize),
    Grow(usize, usize),
    Resize(usize, usize),
    Split(usize, usize),
    Merge(usize, usize),
    Progress(usize),
    WaitForServer(usize),
    Drop(usize),
    Tick,
}

fn charge_op() -> impl Strategy<Value = ChargeOp> {
    let category = prop::sample::select(&MemoryCategory::ALL[..]);
    let which = 0..16usize;
    let size = 0..MIB;
    prop_oneof![
        (0..6usize, category.clone(), size.clone()).prop_map(|(p, u, n)| ChargeOp::Try(p, u, n)),
        (0..6usize, category, size.clone()).prop_map(|(p, u, n)| ChargeOp::Force(p, u, n)),
        (which.clone(), size.clone()).prop_map(|(c, n)| ChargeOp::Grow(c, n)),
        (which.clone(), size.clone()).prop_map(|(c, n)| ChargeOp::Resize(c, n)),
        (which.clone(), size).prop_map(|(c, n)| ChargeOp::Split(c, n)),
        (which.clone(), which.clone()).prop_map(|(a, b)| ChargeOp::Merge(a, b)),
        which.clone().prop_map(ChargeOp::Progress),
        which.clone().prop_map(ChargeOp::WaitForServer),
        which.prop_map(ChargeOp::Drop),
        Just(ChargeOp::Tick),
    ]
}

proptest! {
    #[test]
    fn every_charge_is_released_after_any_operations(ops in prop::collection::vec(charge_op(), 0..200)) {
        let (budget, metrics) = new_budget();
        let clients: Vec<_> = (0..6).map(|n| basin_client(&budget, n / 2)).collect();
        let mut charges: Vec<Charge> = Vec::new();
        for (second, op) in (0..).zip(ops) {
            let count = charges.len().max(1);
            match op {
                ChargeOp::Try(budget_client, category, bytes) => charges.extend(clients[budget_client].try_charge(category, bytes)),
                ChargeOp::Force(budget_client, category, bytes) => charges.push(clients[budget_client].force_charge(category, bytes)),
                ChargeOp::Tick => budget.tick(second),
                ChargeOp::Merge(a, b) if a % count != b % count => {
                    let other = charges.swap_remove(b % count);
                    let count = charges.len();
                    let one = &mut charges[a % count];
                    if Rc::ptr_eq(one.budget_client(), other.budget_client()) && one.category() == other.category() {
                        one.merge(other);
                    } else {
                        charges.push(other);
                    }
                }
                ChargeOp::Drop(c) if !charges.is_empty() => drop(charges.swap_remove(c % count)),
                ChargeOp::Grow(c, n) if !charges.is_empty() => {
                    let _has_room = charges[c % count].try_grow(n);
                },
                ChargeOp::Resize(c, n) if !charges.is_empty() => charges[c % count].resize(n),
                ChargeOp::Split(c, n) => {
                    if let Some(charge) = charges.get_mut(c % count) {
                        let split_charge = charge.split(n);
                        charges.push(split_charge);
                    }
                }
                ChargeOp::Progress(c) if !charges.is_empty() => charges[c % count].record_progress(),
                ChargeOp::WaitForServer(c) if !charges.is_empty() => charges[c % count].mark_waiting_for_server(),
                ChargeOp::Merge(..) | ChargeOp::Drop(_) | ChargeOp::Grow(..) | ChargeOp::Resize(..) | ChargeOp::Progress(_) | ChargeOp::WaitForServer(_) => {}
            }
            let held: u64 = MemoryCategory::ALL.iter().map(|category| metrics.buffered_bytes(*category).get()).sum();
            prop_assert_eq!(held, charges.iter().map(|charge| charge.bytes() as u64).sum::<u64>());
            let used: usize = MemoryPool::ALL.iter().map(|pool| budget.usage(*pool).0).sum();
            prop_assert_eq!(held, used as u64);
        }
        drop(charges);
        for budget_client in &clients {
            let account = budget_client.account();
            prop_assert_eq!((account.inbound_stalls.all_bytes(), account.outbound_stalls.all_bytes()), (0, 0));
            prop_assert!(account.held.0.iter().all(|held| held.get() == 0));
        }
        drop(clients);
        prop_assert!(budget.shares.borrow().is_empty());
        prop_assert!(MemoryCategory::ALL.iter().all(|category| metrics.buffered_bytes(*category).get() == 0));
    }
}
