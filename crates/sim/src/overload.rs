//! The overload scenario: the clients of one shard offer twice what its disk can store, and its CPU is never idle.
//!
//! The disk stalls once in each run. The rules:
//!
//! - Clients that send little, and background work, get their replies soon.
//! - An append is refused only because of its deadline or its cancellation, and is then not stored.
//! - The appends of a session stay in order.
//! - The disk stays busy, and nearly all acknowledgements meet their deadlines.

mod node;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use engine::event::{Append, Caller, Cancellation, Op, Reply, SessionId, StreamSpec, Target};
use model::claim::CreateToken;
use model::config::BasinConfig;
use model::{BasinInfo, BasinName, Failure, GroupId, Holder, NamePrefix, StreamName, Unavailable};

use self::node::{GROUPS_COUNT, OverloadedNode, TURN_US};
use crate::payload::{self, RecordSpec};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

struct OverloadScenario {
    rng: Rng,
    node: OverloadedNode,
    basin: Arc<BasinInfo>,
    open: BTreeMap<u64, OpenRequest>,
    open_counts: BTreeMap<Client, usize>,
    stalls_at_us: u64,
    acked_count: u64,
    timely_count: u64,
    late_count: u64,
    cancelled_count: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    /// An open loop with deadlines.
    Flood,
    /// A closed loop on one group, without deadlines.
    Bulk,
    /// A few appends to another group, on the connection of `Bulk`.
    BesideBulk,
    /// A pipelined session.
    Session,
    Light,
    /// Cancels each append at once.
    Impatient,
    /// Lists streams, which is background work.
    Lister,
}

struct OpenRequest {
    client: Client,
    sent_us: u64,
    /// The sequence number that an append of the session must get.
    session_position: Option<u64>,
}

/// Runs one seed for this many simulated seconds.
pub(crate) fn run(seed: u64, seconds: u64) -> Result<(), ScenarioViolation> {
    let mut node = OverloadedNode::start()?;
    let basin = BasinName::try_from("overloaded").expect("the name is valid");
    let create =
        Op::CreateBasin { basin, config: BasinConfig::default(), request_key: None, holder: Holder::ANONYMOUS };
    let Reply::Basin(basin, _) = node.request(create)? else { return Err(violation!("the basin cannot be created")) };
    let mut rng = Rng::new(seed);
    let stalls_at_us = node.now_us + rng.between(2_000_000, 4_000_000);
    let scenario = OverloadScenario {
        rng,
        node,
        basin: basin.into(),
        open: BTreeMap::new(),
        open_counts: BTreeMap::new(),
        stalls_at_us,
        acked_count: 0,
        timely_count: 0,
        late_count: 0,
        cancelled_count: 0,
    };
    scenario.run(seconds)
}

impl OverloadScenario {
    fn run(mut self, seconds: u64) -> Result<(), ScenarioViolation> {
        let end_us = self.node.now_us + seconds * 1_000_000;
        let mut session_count = 0;
        self.node.stall = self.stalls_at_us..self.stalls_at_us + STALL_US;
        while self.node.now_us < end_us {
            self.send_requests(&mut session_count);
            self.run_turn()?;
        }
        while !self.open.is_empty() {
            self.run_turn()?;
        }
        let capacity_count = (seconds * 1_000_000 - STALL_US) * CAPACITY_PER_S / 1_000_000;
        let Self { acked_count, timely_count, late_count, cancelled_count, .. } = self;
        if acked_count < capacity_count * 8 / 10 {
            return Err(violation!("only {acked_count} appends are stored, although the disk takes {capacity_count}"));
        } else if late_count > timely_count / 20 {
            return Err(violation!("{late_count} acknowledgements miss their deadlines, and {timely_count} meet them"));
        } else if cancelled_count == 0 {
            return Err(violation!("no cancelled append is refused"));
        }
        let stored_count = self.node.stored_appends_count();
        if stored_count != acked_count {
            return Err(violation!("{stored_count} appends are stored, but {acked_count} are acknowledged"));
        }
        Ok(())
    }

    fn send_requests(&mut self, session_count: &mut u64) {
        for _ in 0..self.count_at_rate(2 * CAPACITY_PER_S) {
            let group = self.rng.between(1, GROUPS_COUNT.into());
            self.append(Client::Flood, group, None);
        }
        while self.open_count(Client::Bulk) < 512 {
            self.append(Client::Bulk, 1, None);
        }
        while self.open_count(Client::Session) < 256 {
            self.append(Client::Session, 3, Some(*session_count));
            *session_count += 1;
        }
        for client in [Client::BesideBulk, Client::Light, Client::Impatient] {
            (0..self.count_at_rate(20)).for_each(|_| self.append(client, 2, None));
        }
        if self.open_count(Client::Lister) == 0 && self.rng.one_in(100) {
            let prefix = NamePrefix::of_stream("").expect("the prefix is valid");
            let start_after = prefix.clone();
            self.send(
                Client::Lister,
                None,
                Op::ListStreams { basin_id: self.basin.id, prefix, start_after, limit: 10 },
            );
        }
    }

    /// Returns the number of requests of one turn, at least one if the rate is that high.
    fn count_at_rate(&mut self, per_s: u64) -> u64 {
        (per_s * TURN_US + self.rng.below(1_000_000)) / 1_000_000
    }

    fn open_count(&self, client: Client) -> usize {
        self.open_counts.get(&client).copied().unwrap_or(0)
    }

    fn append(&mut self, client: Client, group: u64, session_position: Option<u64>) {
        let group = GroupId(group.try_into().expect("there are few groups"));
        let target = Target {
            group,
            basin_id: self.basin.id,
            basin: self.basin.name.clone(),
            stream: StreamName::try_from(format!("{client:?}-{}", group.0).as_str()).expect("the name is valid"),
            stream_id: None,
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        };
        let connection = if client == Client::BesideBulk { Client::Bulk } else { client } as u32;
        let append = Append {
            create: Some(StreamSpec { config: Arc::default(), cipher: None }),
            session: session_position.map(|_| SessionId { worker: 0, number: 1 }),
            caller: Caller { connection, timeout_us: NonZeroU32::new(TIMEOUT_US).filter(|_| client == Client::Flood) },
            ..Append::new(target, payload::batch(0, &[RecordSpec::Data(1024, None)], None))
        };
        let token = self.send(client, session_position, Op::Append(append));
        if client == Client::Impatient {
            self.node.send(Op::CancelAppend(Cancellation { group, connection, token }));
        }
    }

    fn send(&mut self, client: Client, session_position: Option<u64>, op: Op) -> u64 {
        let token = self.node.send(op);
        self.open.insert(token, OpenRequest { client, sent_us: self.node.now_us, session_position });
        *self.open_counts.entry(client).or_default() += 1;
        token
    }

    fn run_turn(&mut self) -> Result<(), ScenarioViolation> {
        for (token, reply) in self.node.run_turn() {
            let request = self.open.remove(&token).ok_or_else(|| violation!("a request has a second reply"))?;
            *self.open_counts.entry(request.client).or_default() -= 1;
            self.check_reply(&request, &reply)?;
        }
        if self.node.now_us.is_multiple_of(50_000) {
            self.open.values().try_for_each(|request| self.check_wait(request))?;
        }
        Ok(())
    }

    fn check_reply(&mut self, request: &OpenRequest, reply: &Reply) -> Result<(), ScenarioViolation> {
        let is_refusal = matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::Busy { .. })));
        if let Reply::Appended(appended) = reply {
            self.acked_count += 1;
            if request.session_position.is_some_and(|position| position != appended.start.seq_num) {
                return Err(violation!("the appends of a session are reordered at {}", appended.start.seq_num));
            } else if request.client == Client::Flood && !self.is_near_stall(request) {
                let is_timely = self.node.now_us <= request.sent_us + u64::from(TIMEOUT_US);
                self.timely_count += u64::from(is_timely);
                self.late_count += u64::from(!is_timely);
            }
        } else if is_refusal && matches!(request.client, Client::Flood | Client::Impatient) {
            self.cancelled_count += u64::from(request.client == Client::Impatient);
        } else if !matches!(reply, Reply::Streams(..)) {
            return Err(violation!("the client {:?} gets {reply:?}", request.client));
        }
        self.check_wait(request)
    }

    fn check_wait(&self, request: &OpenRequest) -> Result<(), ScenarioViolation> {
        let wait_us_max = match request.client {
            Client::Lister => 5_000,
            _ if self.is_near_stall(request) => 3_000_000,
            Client::Light | Client::Impatient => 60_000,
            Client::BesideBulk => 150_000,
            Client::Flood | Client::Bulk | Client::Session => 2_000_000,
        };
        let waited_us = self.node.now_us - request.sent_us;
        if waited_us > wait_us_max {
            return Err(violation!("the client {:?} has waited for {} ms", request.client, waited_us / 1000));
        }
        Ok(())
    }

    /// Returns true if a request was open during the stall or the recovery from it, or at the start of the overload.
    const fn is_near_stall(&self, request: &OpenRequest) -> bool {
        request.sent_us < START_US
            || (self.node.now_us >= self.stalls_at_us && request.sent_us < self.stalls_at_us + STALL_US + RECOVERY_US)
    }
}

/// The appends of 1 KiB that the disk stores in a second.
const CAPACITY_PER_S: u64 = 4_000;
const TIMEOUT_US: u32 = 100_000;
const STALL_US: u64 = 400_000;
/// The time after which a stall must no longer show.
const RECOVERY_US: u64 = 1_000_000;
/// The first burst finds the window open, and is staged whole. It has committed by this time.
const START_US: u64 = 700_000;

#[test]
#[ignore = "slow"]
fn an_overloaded_shard_is_fair_and_wastes_no_work() {
    let failures: Vec<_> = (0..3).filter_map(|seed| Some(format!("seed {seed}: {}", run(seed, 8).err()?))).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}
