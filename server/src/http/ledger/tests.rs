//! Tests of the memory budget: fair shares, wait queues, and the release of all charges.

use std::future::Future as _;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use proptest::prelude::*;

use super::*;

/// Creates a budget with pools of 4, 1 and 3 MiB.
fn ledger() -> (Rc<Ledger>, Arc<FrontMetrics>) {
    let metrics: Arc<FrontMetrics> = Arc::default();
    (Ledger::new(8 << 20, Arc::clone(&metrics)), metrics)
}

fn of_basin(ledger: &Rc<Ledger>, basin: u64) -> Rc<Party> {
    ledger.connect().with(&Access::Open, Some(BasinId(basin)))
}

const MIB: usize = 1 << 20;

/// Takes charges of 64 KiB plus one byte until one is rejected.
fn all_of(party: &Rc<Party>, purpose: Purpose) -> Vec<Charge> {
    std::iter::from_fn(|| party.try_charge(purpose, SMALL_BYTES + 1)).collect()
}

fn bytes(charges: &[Charge]) -> usize {
    charges.iter().map(Charge::bytes).sum()
}

#[test]
fn one_connection_gets_half_and_each_further_one_half_of_the_rest() {
    let (ledger, _) = ledger();
    let mut held = Vec::new();
    for (nth, most_mib) in [(1, 2.0), (2, 1.0), (3, 0.5)] {
        let party = ledger.connect();
        held.push(all_of(&party, Purpose::Bodies));
        let got = bytes(held.last().expect("just pushed")) as f64 / MIB as f64;
        assert!((most_mib - 0.1..=most_mib + 0.01).contains(&got), "connection {nth} got {got} MiB");
    }
    assert!(ledger.connect().try_charge(Purpose::Bodies, 100 << 10).is_some(), "some memory always remains");
}

#[test]
fn a_basin_leaves_a_fifth_to_others_on_however_many_connections() {
    let (ledger, _) = ledger();
    let held: Vec<_> = (0..50).map(|_| all_of(&of_basin(&ledger, 1), Purpose::Sessions)).collect();
    let got: usize = held.iter().map(|held| bytes(held)).sum();
    assert!((2 * MIB..=3 * MIB * 5 / 6).contains(&got), "{got}");
    assert!(of_basin(&ledger, 2).try_charge(Purpose::Sessions, 200 << 10).is_some());
    drop(held);
    assert!(of_basin(&ledger, 1).try_charge(Purpose::Sessions, MIB).is_some());
}

#[test]
fn who_holds_next_to_nothing_has_a_little_room_beyond_the_limit() {
    let (ledger, _) = ledger();
    let _full = ledger.connect().take(Purpose::Bodies, 4 * MIB);
    let small = ledger.connect();
    let charge = small.try_charge(Purpose::Bodies, SMALL_BYTES);
    assert!(charge.is_some() && small.try_charge(Purpose::Bodies, 1).is_none());
    assert!(ledger.connect().try_charge(Purpose::Bodies, SMALL_BYTES + 1).is_none());
}

#[test]
fn shares_are_forgotten_with_their_last_charge() {
    let (ledger, _) = ledger();
    let party = of_basin(&ledger, 1);
    assert!(Rc::ptr_eq(&party, &party.with(&Access::Open, Some(BasinId(1)))));
    let other = party.with(&Access::Open, Some(BasinId(2)));
    let charge = other.take(Purpose::Acks, 10);
    drop((party, other));
    assert_eq!(ledger.shares.borrow().len(), 1);
    drop(charge);
    assert!(ledger.shares.borrow().is_empty());
}

#[test]
fn a_pool_takes_nothing_from_another() {
    let (ledger, _) = ledger();
    let _over = ledger.connect().take(Purpose::Sessions, 9 * MIB);
    assert!(ledger.connect().try_charge(Purpose::Sessions, 1).is_none());
    assert!(ledger.connect().try_charge(Purpose::Reads, MIB).is_some());
    assert!(ledger.connect().try_charge(Purpose::Bodies, 4 * MIB).is_some());
}

/// A waker that counts its wake-ups.
#[derive(Default)]
struct Woken(AtomicUsize);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct Waiting {
    party: Rc<Party>,
    bytes: usize,
    turn: Turn,
    woken: Arc<Woken>,
}

impl Waiting {
    fn new(ledger: &Rc<Ledger>, bytes: usize) -> Self {
        let mut waiting = Self { party: ledger.connect(), bytes, turn: Turn::default(), woken: Arc::default() };
        assert!(waiting.poll().is_none(), "the pool is full");
        waiting
    }

    fn poll(&mut self) -> Option<Charge> {
        let waker = Waker::from(Arc::clone(&self.woken));
        match self.turn.poll(&self.party, Purpose::Sessions, self.bytes, &Context::from_waker(&waker)) {
            Poll::Ready(charge) => Some(charge),
            Poll::Pending => None,
        }
    }

    fn is_woken(&self) -> bool {
        self.woken.0.load(Ordering::Relaxed) > 0
    }
}

#[test]
fn those_who_wait_are_called_in_order_and_only_as_many_as_fit() {
    let (ledger, _) = ledger();
    let mut full = ledger.connect().take(Purpose::Sessions, 3 * MIB);
    let mut waiting: Vec<_> = (0..10).map(|_| Waiting::new(&ledger, MIB)).collect();
    full.settle(MIB);
    let woken: Vec<_> = waiting.iter().map(Waiting::is_woken).collect();
    assert_eq!(woken, [vec![true; 2], vec![false; 8]].concat());
    let second = waiting[1].poll().expect("the waiter was woken");
    let first = waiting[0].poll().expect("the waiter was woken");
    drop((second, first));
    assert!(waiting[2].is_woken() && waiting[3].is_woken() && !waiting[4].is_woken());
}

#[test]
fn a_large_wish_is_not_passed_by_small_ones() {
    let (ledger, _) = ledger();
    let mut full = ledger.connect().take(Purpose::Sessions, 3 * MIB);
    let (mut large, small) = (Waiting::new(&ledger, MIB), Waiting::new(&ledger, MIB / 4));
    full.settle(3 * MIB - MIB / 2);
    assert!(!large.is_woken() && !small.is_woken());
    assert!(ledger.connect().try_charge(Purpose::Sessions, MIB / 4).is_none(), "new charges do not overtake either");
    assert!(ledger.connect().try_charge(Purpose::Sessions, SMALL_BYTES).is_some(), "very small charges do overtake");
    full.settle(MIB);
    assert!(large.is_woken() && small.is_woken());
    assert!(large.poll().is_some());
}

#[test]
fn who_has_too_much_already_holds_up_nobody() {
    let (ledger, _) = ledger();
    let mut greedy = Waiting { party: ledger.connect(), bytes: MIB, turn: Turn::default(), woken: Arc::default() };
    let _much = greedy.party.take(Purpose::Sessions, 2 * MIB);
    assert!(greedy.poll().is_none());
    assert!(ledger.connect().try_charge(Purpose::Sessions, MIB / 2).is_some());
}

#[test]
fn who_was_called_and_leaves_makes_room_for_the_next() {
    let (ledger, _) = ledger();
    let mut full = ledger.connect().take(Purpose::Sessions, 3 * MIB);
    let (first, mut second) = (Waiting::new(&ledger, MIB), Waiting::new(&ledger, MIB));
    full.settle(2 * MIB);
    assert!(first.is_woken() && !second.is_woken());
    drop(first);
    assert!(second.is_woken() && second.poll().is_some());
}

#[test]
fn who_was_called_and_does_not_come_is_passed_over() {
    let (ledger, _) = ledger();
    let mut full = ledger.connect().take(Purpose::Sessions, 3 * MIB);
    let (mut first, mut second) = (Waiting::new(&ledger, MIB), Waiting::new(&ledger, MIB));
    full.settle(2 * MIB);
    assert!(first.is_woken() && !second.is_woken());
    ledger.tick(1);
    assert!(second.is_woken());
    let second = second.poll().expect("the waiter was woken");
    assert!(first.poll().is_none());
    drop(second);
    assert!(first.poll().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_memory_but_not_for_ever() {
    let (ledger, _) = ledger();
    let all = ledger.connect().take(Purpose::Reads, MIB);
    let party = ledger.connect();
    assert!(party.charge_soon(Purpose::Reads, 2 * SMALL_BYTES).await.is_err());
    let give_back = async {
        tokio::time::sleep(ROOM_WAIT_MAX / 2).await;
        drop(all);
    };
    let (got, ()) = tokio::join!(party.charge_soon(Purpose::Reads, MIB), give_back);
    assert!(got.is_ok());
}

#[test]
fn a_full_pool_asks_for_relief_once_until_it_is_looked_at() {
    let (ledger, _) = ledger();
    let poll = || pin!(ledger.pressed()).poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending());
    let _over = ledger.connect().take(Purpose::Bodies, 5 * MIB);
    assert_eq!(poll(), Poll::Ready(vec![Pool::In]));
    assert!(poll().is_pending());
    assert!(ledger.connect().try_charge(Purpose::Inputs, 1).is_none());
    assert_eq!(poll(), Poll::Ready(vec![Pool::In]));
}

#[test]
fn who_waits_for_room_asks_for_relief_every_second() {
    let (ledger, _) = ledger();
    let poll = || pin!(ledger.pressed()).poll(&mut Context::from_waker(Waker::noop()));
    let _most = ledger.connect().take(Purpose::Sessions, 2 * MIB + MIB / 2);
    let (_large, _small) = (Waiting::new(&ledger, MIB), Waiting::new(&ledger, MIB / 4));
    assert_eq!(poll(), Poll::Ready(vec![Pool::Sessions]));
    assert!(poll().is_pending());
    ledger.tick(1);
    assert_eq!(poll(), Poll::Ready(vec![Pool::Sessions]), "connections may have stalled since the last pass");
}

#[test]
fn nobody_is_cut_for_what_is_read_ahead_or_for_who_has_just_begun_to_wait() {
    let (ledger, _) = ledger();
    let poll = || pin!(ledger.pressed()).poll(&mut Context::from_waker(Waker::noop()));
    let _most = ledger.connect().take(Purpose::Sessions, 2 * MIB + MIB / 2);
    let party = ledger.connect();
    assert!(party.charge_spare(Purpose::Sessions, MIB).is_none() && poll().is_pending());
    let mut patient = Waiting { party, bytes: MIB, turn: Turn::patient(), woken: Arc::default() };
    for second in 1..=relief::STILL_SECS {
        assert!(patient.poll().is_none() && poll().is_pending());
        ledger.tick(second);
    }
    assert_eq!(poll(), Poll::Ready(vec![Pool::Sessions]));
}

#[test]
fn who_has_a_little_and_gets_no_more_for_others_asks_for_relief() {
    let (ledger, _) = ledger();
    let poll = || pin!(ledger.pressed()).poll(&mut Context::from_waker(Waker::noop()));
    let _most = ledger.connect().take(Purpose::Sessions, 2 * MIB + MIB / 2);
    let party = ledger.connect();
    let _some = party.take(Purpose::Sessions, MIB / 4);
    assert!(poll().is_pending() && party.try_charge(Purpose::Sessions, MIB / 8).is_none());
    assert_eq!(poll(), Poll::Ready(vec![Pool::Sessions]), "a quarter MiB is free, and the charge would exceed that share");
}

#[test]
fn an_answer_moves_by_what_is_taken_of_it_and_not_by_single_bytes() {
    use bytes::Buf as _;
    let (ledger, _) = ledger();
    let party = ledger.connect();
    let mut chunk = chunk::Chunk::new(vec![0; MIB].into(), party.take(Purpose::Reads, MIB));
    let is_stuck = |now| party.account().leaves_stuck(now, 60);
    assert!(is_stuck(62) && !is_stuck(60));
    ledger.tick(50);
    chunk.advance(1);
    assert!(is_stuck(62));
    chunk.advance(32 << 10);
    assert!(!is_stuck(62) && is_stuck(112));
    drop(chunk);
    assert_eq!(ledger.level(Pool::Answers).0, 0);
}

/// An operation on the charges of a few budget clients.
#[derive(Debug, Clone)]
enum Act {
    Try(usize, Purpose, usize),
    Take(usize, Purpose, usize),
    Grow(usize, usize),
    Settle(usize, usize),
    Split(usize, usize),
    Join(usize, usize),
    Move(usize),
    Ours(usize),
    Drop(usize),
    Tick,
}

fn act() -> impl Strategy<Value = Act> {
    let purpose = prop::sample::select(&Purpose::ALL[..]);
    let (which, size) = (0..16usize, 0..MIB);
    prop_oneof![
        (0..6usize, purpose.clone(), size.clone()).prop_map(|(p, u, n)| Act::Try(p, u, n)),
        (0..6usize, purpose, size.clone()).prop_map(|(p, u, n)| Act::Take(p, u, n)),
        (which.clone(), size.clone()).prop_map(|(c, n)| Act::Grow(c, n)),
        (which.clone(), size.clone()).prop_map(|(c, n)| Act::Settle(c, n)),
        (which.clone(), size).prop_map(|(c, n)| Act::Split(c, n)),
        (which.clone(), which.clone()).prop_map(|(a, b)| Act::Join(a, b)),
        which.clone().prop_map(Act::Move),
        which.clone().prop_map(Act::Ours),
        which.prop_map(Act::Drop),
        Just(Act::Tick),
    ]
}

proptest! {
    #[test]
    fn every_charge_comes_back_whatever_was_done_to_it(acts in prop::collection::vec(act(), 0..200)) {
        let (ledger, metrics) = ledger();
        let parties: Vec<_> = (0..6).map(|n| of_basin(&ledger, n / 2)).collect();
        let mut charges: Vec<Charge> = Vec::new();
        for (second, act) in (0..).zip(acts) {
            let count = charges.len().max(1);
            match act {
                Act::Try(party, purpose, bytes) => charges.extend(parties[party].try_charge(purpose, bytes)),
                Act::Take(party, purpose, bytes) => charges.push(parties[party].take(purpose, bytes)),
                Act::Tick => ledger.tick(second),
                Act::Join(a, b) if a % count != b % count => {
                    let other = charges.swap_remove(b % count);
                    let count = charges.len();
                    let one = &mut charges[a % count];
                    if Rc::ptr_eq(one.party(), other.party()) && one.purpose() == other.purpose() {
                        one.join(other);
                    } else {
                        charges.push(other);
                    }
                }
                Act::Drop(c) if !charges.is_empty() => drop(charges.swap_remove(c % count)),
                Act::Grow(c, n) if !charges.is_empty() => {
                    let _has_room = charges[c % count].grow(n);
                },
                Act::Settle(c, n) if !charges.is_empty() => charges[c % count].settle(n),
                Act::Split(c, n) => {
                    if let Some(charge) = charges.get_mut(c % count) {
                        let apart = charge.split(n);
                        charges.push(apart);
                    }
                }
                Act::Move(c) if !charges.is_empty() => charges[c % count].moved(),
                Act::Ours(c) if !charges.is_empty() => charges[c % count].is_ours(),
                Act::Join(..) | Act::Drop(_) | Act::Grow(..) | Act::Settle(..) | Act::Move(_) | Act::Ours(_) => {}
            }
            let held: u64 = Purpose::ALL.iter().map(|purpose| metrics.held_bytes(*purpose).get()).sum();
            prop_assert_eq!(held, charges.iter().map(|charge| charge.bytes() as u64).sum::<u64>());
            let used: usize = Pool::ALL.iter().map(|pool| ledger.level(*pool).0).sum();
            prop_assert_eq!(held, used as u64);
        }
        drop(charges);
        for party in &parties {
            let account = party.account();
            prop_assert_eq!((account.coming.all_bytes(), account.leaving.all_bytes()), (0, 0));
            prop_assert!(account.held.0.iter().all(|held| held.get() == 0));
        }
        drop(parties);
        prop_assert!(ledger.shares.borrow().is_empty());
        prop_assert!(Purpose::ALL.iter().all(|purpose| metrics.held_bytes(*purpose).get() == 0));
    }
}
