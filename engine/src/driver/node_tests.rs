//! Tests of all drivers, mostly with a test machine that exercises every effect.

use std::io::Write as _;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Once;
use std::task::{Wake, Waker};
use std::time::Duration;

use model::config::BasinConfig;
use model::record::{BatchBuilder, Span};
use model::{BasinId, BasinName, Batch, Failure, GroupId, Holder, NamePrefix, Slot, StreamName, Unavailable};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use super::*;
use crate::driver::HostedIdleAction;
use crate::driver::test_machine::TestMachine;
use crate::event::{Append, Follow, Op, ReadLimits, Reply, StreamSpec, Target, UsageScope};

const DRIVERS: [Driver; 3] = [Driver::Inline, Driver::Glommio, Driver::InlineWithoutUring];

/// Prints the panics of a node's threads directly to stderr. Such a panic exits the process, which discards
/// the output that the harness has captured.
fn print_fatal_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let is_test = thread::current().name().is_some_and(|name| name.contains("::"));
            if !is_test {
                let _ = writeln!(std::io::stderr(), "{info}");
            }
            previous(info);
        }));
    });
}

fn config(dir: &Path, driver: Driver) -> NodeConfig {
    print_fatal_panics();
    let shards = Some(2);
    let log_bytes_max = Some(1 << 30);
    NodeConfig { driver, shards, segment_bytes: 16 << 20, log_bytes_max, ..NodeConfig::new(dir.join("data")) }
}

/// A node with a thread for each hosted shard, in place of workers. Dropping it stops the node.
struct RunningNode {
    node: Option<Node>,
    hosts: Vec<JoinHandle<()>>,
}

impl RunningNode {
    fn new(node: Node) -> Self {
        let workers = u16::try_from(node.shared.workers.len()).unwrap();
        let hosted = (0..workers).flat_map(|worker| node.take_hosted_shards(worker));
        let host = |shard: HostedShard| {
            thread::Builder::new().name("shard-hosted".to_owned()).spawn(|| run_hosted(shard)).unwrap()
        };
        let hosts = hosted.map(host).collect();
        Self { node: Some(node), hosts }
    }
}

impl std::ops::Deref for RunningNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        self.node.as_ref().expect("the node exists until drop")
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        drop(self.node.take());
        for host in self.hosts.drain(..) {
            let _ = host.join();
        }
    }
}

/// A waker for a thread that sleeps on an eventfd.
struct EventfdWaker(OwnedFd);

impl Wake for EventfdWaker {
    fn wake(self: Arc<Self>) {
        rustix::io::write(&self.0, &1_u64.to_ne_bytes()).unwrap();
    }
}

/// Runs a hosted shard as a worker would.
fn run_hosted(shard: HostedShard) {
    let mut shard = shard.start().unwrap();
    let bell = Arc::new(EventfdWaker(eventfd(0, EventfdFlags::NONBLOCK).unwrap()));
    let waker = Waker::from(Arc::clone(&bell));
    loop {
        shard.run_burst();
        shard.run_background();
        shard.submit_io();
        let timeout = match shard.prepare_sleep(&waker) {
            HostedIdleAction::Continue => continue,
            HostedIdleAction::Stop => return,
            HostedIdleAction::SleepUntil(at_us) => {
                at_us.map(|at_us| Duration::from_micros(at_us.saturating_sub(shard.now_us())))
            }
        };
        let timeout = timeout.map(|timeout| Timespec::try_from(timeout).unwrap());
        let doorbell = shard.eventfd();
        let waker_fd = bell.0.as_fd();
        let mut fds = [PollFd::new(&doorbell, PollFlags::IN), PollFd::new(&waker_fd, PollFlags::IN)];
        poll(&mut fds, timeout.as_ref()).unwrap();
        // Unlike a worker's epoll, `poll` is level-triggered.
        for fd in [doorbell, waker_fd] {
            let _ = rustix::io::read(fd, &mut [0_u8; 8]);
        }
        shard.on_wake();
    }
}

fn start(config: &NodeConfig) -> RunningNode {
    RunningNode::new(Node::start_machines(config, TestMachine::recover).unwrap_or_else(|error| panic!("{error}")))
}

fn target() -> Target {
    Target {
        group: GroupId(1),
        basin_id: BasinId(1),
        basin: basin(),
        stream: StreamName::try_from("stream").unwrap(),
        stream_id: None,
        create_token: model::claim::CreateToken::default(),
        holder: Holder::ANONYMOUS,
    }
}

fn basin() -> BasinName {
    BasinName::try_from("basin-of-tests").unwrap()
}

/// Returns an operation that makes the test machine write this many bytes.
fn write(bytes: usize) -> Op {
    let prefix = NamePrefix::empty();
    let start_after = NamePrefix::empty();
    Op::ListStreams { basin_id: BasinId(1), prefix, start_after, limit: bytes }
}

fn batch(bodies: &[&[u8]]) -> Batch {
    let mut builder = BatchBuilder::new(bodies.concat().into());
    let mut start = 0;
    for body in bodies {
        builder.push(None, Span::default(), Span::new(start, body.len()).unwrap()).unwrap();
        start += body.len();
    }
    builder.finish().unwrap()
}

/// Blocks until replies arrive, and passes them to `on_reply`. Fails the test on a timeout.
fn wait_for_replies(port: &mut WorkerPort, mut on_reply: impl FnMut(u64, Reply)) {
    loop {
        port.flush();
        if port.drain(&mut on_reply) > 0 {
            return;
        }
        if port.prepare_sleep() {
            let timeout = Timespec { tv_sec: 20, tv_nsec: 0 };
            let fd = port.eventfd();
            assert_eq!(
                poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&timeout)).unwrap(),
                1,
                "timed out waiting for a reply"
            );
            port.on_wake();
        }
    }
}

/// Sends one request and waits for its reply.
fn call(port: &mut WorkerPort, shard: u16, token: u64, op: Op) -> Reply {
    let arrived_us = port.now_us();
    port.send(ShardId(shard), token, arrived_us, op).unwrap();
    let mut received = None;
    wait_for_replies(port, |got, reply| {
        assert_eq!(got, token);
        received = Some(reply);
    });
    received.expect("one reply arrived")
}

#[test]
fn every_effect_is_executed_and_every_event_delivered() {
    for driver in DRIVERS {
        let dir = tempfile::tempdir().unwrap();
        let node = start(&config(dir.path(), driver));
        let mut port = node.take_worker_port(0);
        for shard in [0, 1] {
            assert!(matches!(
                call(&mut port, shard, 1, Op::CheckTail { target: target(), create: None }),
                Reply::Tail(_)
            ));
            assert!(matches!(call(&mut port, shard, 2, write(40_000)), Reply::Done));
            assert!(matches!(call(&mut port, shard, 3, Op::GetStreamConfig { target: target() }), Reply::Done));
            assert!(matches!(call(&mut port, shard, 4, Op::DeleteStream { target: target() }), Reply::Done));
        }
        let create = Op::CreateBasin {
            basin: basin(),
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        };
        assert!(matches!(call(&mut port, 0, 5, create), Reply::Basin(..)));
        assert!(node.basins().get(&basin()).is_some(), "a change is visible before the reply that follows it");
        assert!(matches!(call(&mut port, 0, 6, Op::DeleteBasin { basin: basin() }), Reply::Done));
        drop(node);
        let checkpoint = dir.path().join("data/log/01/checkpoint");
        assert_eq!(fs::read(checkpoint).unwrap(), b"checkpoint");
    }
}

#[test]
fn concurrent_requests_from_two_workers_all_get_replies() {
    const REQUESTS: u64 = 3000;
    for driver in DRIVERS {
        let dir = tempfile::tempdir().unwrap();
        let node = start(&NodeConfig { workers: 2, ..config(dir.path(), driver) });
        thread::scope(|scope| {
            for worker in [0, 1] {
                let mut port = node.take_worker_port(worker);
                scope.spawn(move || {
                    let mut sent = 0;
                    let mut replied = 0;
                    while replied < REQUESTS {
                        while sent < REQUESTS && sent - replied < 100 {
                            let shard = ShardId(u16::try_from(sent % 2).unwrap());
                            let op = if sent % 7 == 3 {
                                Op::CheckTail { target: target(), create: None }
                            } else {
                                write(300)
                            };
                            port.send(shard, sent, 0, op).unwrap();
                            sent += 1;
                        }
                        wait_for_replies(&mut port, |_, _| replied += 1);
                    }
                });
            }
        });
        assert!(node.drain(Duration::from_secs(20)));
        let appends: u64 = node.stats().iter().map(|stats| stats.appends_total).sum();
        assert_eq!(appends, 2 * (0..REQUESTS).filter(|n| n % 7 != 3).count() as u64);
    }
}

#[test]
fn a_drain_fails_open_follows_but_not_cancelled_ones() {
    for driver in DRIVERS {
        let dir = tempfile::tempdir().unwrap();
        let node = start(&config(dir.path(), driver));
        let mut port = node.take_worker_port(0);
        let follow = || Op::Follow(Follow { target: target(), from_seq_num: 0, limits: ReadLimits::default() });
        port.send(ShardId(0), 1, 0, follow()).unwrap();
        port.send(ShardId(0), 2, 0, follow()).unwrap();
        port.send(ShardId(0), 0, 0, Op::CancelFollow(1)).unwrap();
        wait_for_replies(&mut port, |token, reply| panic!("unexpected reply {reply:?} to request {token}"));
        assert_eq!(port.outstanding(), 1);
        assert!(node.drain(Duration::from_secs(20)));
        let mut failures = Vec::new();
        wait_for_replies(&mut port, |token, reply| failures.push((token, reply)));
        let [(2, Reply::Failed(Failure::Unavailable(Unavailable::Draining)))] = failures[..] else {
            panic!("{failures:?}")
        };
    }
}

#[test]
fn a_restart_recovers_the_segment_and_one_corrupt_shard_fails_startup() {
    let dir = tempfile::tempdir().unwrap();
    for (driver, segments) in [(Driver::Auto, 0), (Driver::Glommio, 1)] {
        let node = start(&config(dir.path(), driver));
        let mut port = node.take_worker_port(0);
        assert!(matches!(call(&mut port, 0, 1, write(100)), Reply::Done));
        assert!(matches!(call(&mut port, 1, 2, write(100)), Reply::Done));
        println!("{}", node.report());
        assert!(node.report().recovered.iter().all(|recovered| recovered.streams_count == segments));
        let second = Node::start_machines(&config(dir.path(), driver), TestMachine::recover);
        assert!(matches!(second, Err(StartError::InUse { process: Some(_), .. })));
    }
    fs::write(dir.path().join("data/log/01/checkpoint"), b"corrupt").unwrap();
    for driver in DRIVERS {
        let error = Node::start_machines(&config(dir.path(), driver), TestMachine::recover).unwrap_err();
        assert_eq!(error.to_string(), "shard 1: the checkpoint is corrupt");
    }
}

#[test]
fn a_log_written_with_one_driver_is_recovered_by_another() {
    const STREAMS: u64 = 40;
    let dir = tempfile::tempdir().unwrap();
    let to = |node: &Node, n: u64| {
        let stream = StreamName::try_from(format!("stream-{n}").as_str()).unwrap();
        let group = node.routes().group(Slot::of(&basin(), &stream));
        (node.group_leaders().shard_of(group).unwrap(), Target { group, stream, ..target() })
    };
    for (round, driver) in DRIVERS.into_iter().enumerate() {
        let node = RunningNode::new(Node::start(config(dir.path(), driver)).unwrap());
        let mut port = node.take_worker_port(0);
        for n in 0..STREAMS {
            let (shard, target) = to(&node, n);
            let append = Append {
                match_seq_num: Some(2 * round as u64),
                create: Some(StreamSpec { config: Arc::default(), cipher: None }),
                ..Append::new(target, batch(&[b"one", b"two"]))
            };
            port.send(shard, n, 0, Op::Append(append)).unwrap();
        }
        let mut appended = 0;
        while appended < STREAMS {
            wait_for_replies(&mut port, |token, reply| {
                let Reply::Appended(ack) = reply else { panic!("{token}: {reply:?}") };
                assert_eq!(ack.end.seq_num, 2 * round as u64 + 2);
                appended += 1;
            });
        }
        let recovered: u64 = node.report().recovered.iter().map(|recovered| recovered.streams_count).sum();
        assert_eq!(recovered, if round == 0 { 0 } else { STREAMS });
        if round == 1 {
            assert!(node.drain(Duration::from_secs(20)));
        }
    }
}

/// Returns the configuration of a node with two drives and two shards on each.
fn config_with_drives(dir: &Path, driver: Driver, has_other_nodes: bool) -> NodeConfig {
    let drives = vec![dir.join("a"), dir.join("b")];
    drives.iter().for_each(|drive| fs::create_dir(drive).unwrap());
    let config = NodeConfig { drives, has_other_nodes, shards: Some(4), ..config(dir, driver) };
    crate::driver::add_drives(&dir.join("data"), &config.drives).unwrap();
    config
}

/// Returns an operation that makes the test machine issue a write that fails. Its segment must be ready.
fn failing_write() -> Op {
    Op::MeterStorage(UsageScope::BasinsAfter(BasinId(0)))
}

/// Applies `fault` to a shard of the first drive, and checks that exactly the shards of that drive stop. Returns the
/// recorded reason.
fn lose_first_drive(driver: Driver, fault: impl FnOnce(&Node, &mut WorkerPort, ShardId)) -> String {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&config_with_drives(dir.path(), driver, true));
    let drives = node.drives();
    let mut port = node.take_worker_port(0);
    let lost = &drives.all()[1];
    for shard in 0..5 {
        assert!(matches!(call(&mut port, shard, 1, write(100)), Reply::Done));
    }
    for shard in &lost.shards {
        let follow = Op::Follow(Follow { target: target(), from_seq_num: 0, limits: ReadLimits::default() });
        port.send(*shard, 100 + u64::from(shard.0), 0, follow).unwrap();
    }
    port.flush();
    fault(&node, &mut port, lost.shards[0]);
    let is_redirect = |reply: &Reply| matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::NotLeader)));
    while port.outstanding() > 0 {
        wait_for_replies(&mut port, |_, reply| assert!(is_redirect(&reply), "{reply:?}"));
    }
    for (shard, status) in (0..5).zip(node.group_leaders().shard_replicas()) {
        let is_lost = lost.shards.contains(&ShardId(shard));
        let reply = call(&mut port, shard, 2, write(100));
        assert!(if is_lost { is_redirect(&reply) } else { matches!(reply, Reply::Done) }, "{shard}: {reply:?}");
        assert_eq!(status.drive.state == DriveState::Failed, is_lost);
    }
    assert!(node.drain(Duration::from_secs(20)));
    assert!(lost.shards.iter().all(|shard| node.shard_stats(*shard) == ShardStats::default()));
    lost.state().reason().expect("the drive has failed").to_owned()
}

#[test]
fn a_failed_write_stops_all_shards_of_its_drive_and_no_others() {
    for driver in DRIVERS {
        let reason = lose_first_drive(driver, |_, port, shard| port.send(shard, 3, 0, failing_write()).unwrap());
        assert!(reason.contains("cannot write 4096 bytes"), "{reason}");
    }
}

/// Fails a write, and sends a mutation in every burst until the shard has noticed. Returns the reply to the last one.
///
/// The shard runs on this thread, so a planted bug applies to it.
fn reply_in_the_failing_burst() -> Reply {
    let dir = tempfile::tempdir().unwrap();
    let config = config_with_drives(dir.path(), Driver::Inline, true);
    let node = Node::start_machines(&config, TestMachine::recover).unwrap_or_else(|error| panic!("{error}"));
    let drives = node.drives();
    let mut port = node.take_worker_port(0);
    let drive = &drives.all()[1];
    let mut hosted = (0..config.workers).flat_map(|it| node.take_hosted_shards(it));
    let mut shard = hosted.find(|shard| shard.shard() == drive.shards[0]).unwrap().start().unwrap();
    let mut run = |fault: Option<Op>, op: Op| {
        fault.into_iter().for_each(|fault| port.send(drive.shards[0], 1, 0, fault).unwrap());
        port.send(drive.shards[0], 2, 0, op).unwrap();
        port.flush();
        let mut reply = None;
        while reply.is_none() {
            shard.run_burst();
            shard.run_background();
            shard.submit_io();
            port.drain(|token, it| {
                if token == 2 {
                    reply = Some(it);
                }
            });
        }
        reply.unwrap()
    };
    run(None, write(100));
    let mut fault = Some(failing_write());
    loop {
        let reply = run(
            fault.take(),
            Op::CreateBasin {
                basin: basin(),
                config: BasinConfig::default(),
                request_key: None,
                holder: Holder::ANONYMOUS,
            },
        );
        if !drive.is_online() {
            return reply;
        }
    }
}

#[test]
fn a_shard_acknowledges_nothing_in_the_burst_in_which_its_drive_fails() {
    let reply = reply_in_the_failing_burst();
    assert!(matches!(reply, Reply::Failed(Failure::Unavailable(Unavailable::LeaderUnreachable))), "{reply:?}");
    #[cfg(feature = "mutations")]
    {
        model::planted_bugs::choose(Some(model::planted_bugs::Mutation::FailedShardAcknowledges));
        let reply = reply_in_the_failing_burst();
        model::planted_bugs::choose(None);
        assert!(matches!(reply, Reply::Basin(..)), "the planted bug must show: {reply:?}");
    }
}

#[test]
fn the_watchdog_stops_the_shards_of_a_stalled_drive() {
    let mut stuck = None;
    let reason = lose_first_drive(Driver::Inline, |node, _, shard| {
        let watch = &node.shared.inboxes[usize::from(shard.0)].io_watch;
        stuck = Some(watch.begin());
        while !watch.end_period() {}
    });
    drop(stuck);
    assert!(reason.contains("has not finished for 30s"), "{reason}");
}

#[test]
fn stopping_a_shard_does_not_wait_for_a_drive_that_hangs() {
    struct HangsOnDrop(Receiver<()>);
    impl Drop for HangsOnDrop {
        fn drop(&mut self) {
            let _ = self.0.recv();
        }
    }
    let dir = tempfile::tempdir().unwrap();
    // No worker takes the shards, so they never start.
    let config = config_with_drives(dir.path(), Driver::Inline, true);
    let node = Node::start_machines(&config, TestMachine::recover).unwrap();
    let context = ShardContext { shard: ShardId(1), shared: Arc::clone(&node.shared) };
    let (_thaw, frozen) = bounded(0);
    context.fail_drive("frozen");
    isolation::stop(&context, HangsOnDrop(frozen));
    assert!(context.inbox().is_closed());
}

#[test]
fn a_single_server_exits_when_a_drive_fails_and_any_node_when_its_data_directory_does() {
    let Ok(scenario) = std::env::var(CHILD) else {
        let test = "driver::node::tests::\
                    a_single_server_exits_when_a_drive_fails_and_any_node_when_its_data_directory_does";
        for scenario in ["single", "cluster"] {
            assert_eq!(exit_status(test, scenario), Some(super::super::EXIT_DEVICE), "{scenario}");
        }
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let is_cluster = scenario == "cluster";
    let node = start(&config_with_drives(dir.path(), Driver::Inline, is_cluster));
    let mut port = node.take_worker_port(0);
    let shard = u16::from(!is_cluster);
    assert!(matches!(call(&mut port, shard, 1, write(100)), Reply::Done));
    let _ = call(&mut port, shard, 2, failing_write());
    unreachable!("the process has exited");
}

/// Runs `test` in a child process with the given scenario, and returns its exit status.
fn exit_status(test: &str, scenario: &str) -> Option<i32> {
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", test, "--nocapture"]).env(CHILD, scenario);
    child.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
    child.status().unwrap().code()
}

const CHILD: &str = "MILLRACE_TEST_CHILD";

#[test]
fn device_failure_and_panic_exit_with_distinct_statuses() {
    let Ok(scenario) = std::env::var(CHILD) else {
        let test = "driver::node::tests::device_failure_and_panic_exit_with_distinct_statuses";
        for driver in ["inline", "glommio", "inline-without-uring"] {
            assert_eq!(exit_status(test, &format!("{driver} device")), Some(super::super::EXIT_DEVICE), "{driver}");
            assert_eq!(exit_status(test, &format!("{driver} panic")), Some(super::super::EXIT_PANIC), "{driver}");
        }
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let driver = match scenario.split(' ').next() {
        Some("inline") => Driver::Inline,
        Some("glommio") => Driver::Glommio,
        _ => Driver::InlineWithoutUring,
    };
    let node = start(&config(dir.path(), driver));
    let mut port = node.take_worker_port(0);
    let op = if scenario.ends_with("panic") {
        Op::EnsureBasin { basin: basin(), config: BasinConfig::default(), holder: Holder::ANONYMOUS }
    } else {
        // A reply to a write implies that the segment is ready.
        assert!(matches!(call(&mut port, 0, 1, write(100)), Reply::Done));
        failing_write()
    };
    let _ = call(&mut port, 0, 2, op);
    unreachable!("the process has exited");
}

#[test]
fn an_idle_node_uses_no_cpu() {
    for driver in DRIVERS {
        let dir = tempfile::tempdir().unwrap();
        let node = start(&config(dir.path(), driver));
        assert!(matches!(call(&mut node.take_worker_port(0), 0, 1, write(100)), Reply::Done));
        thread::sleep(Duration::from_millis(200));
        let before = shard_cpu_ticks();
        thread::sleep(Duration::from_millis(1500));
        // Shards of concurrent tests may be busy, so only the least busy threads count.
        let used: Vec<u64> = shard_cpu_ticks().iter().filter_map(|(thread, t)| Some(t - before.get(thread)?)).collect();
        assert!(used.iter().filter(|ticks| **ticks <= 1).count() >= 2, "{driver:?}: {used:?} ticks");
    }
}

/// Returns the user and system CPU time of each shard thread in this process, in clock ticks.
fn shard_cpu_ticks() -> std::collections::BTreeMap<String, u64> {
    let threads = fs::read_dir("/proc/self/task").unwrap();
    let stats = threads.filter_map(|thread| fs::read_to_string(thread.unwrap().path().join("stat")).ok());
    stats
        .filter(|stat| stat.contains("(shard"))
        .map(|stat| {
            let id = stat.split(' ').next().unwrap();
            let fields = stat.rsplit(')').next().unwrap();
            let fields: Vec<&str> = fields.split_whitespace().collect();
            (id.to_owned(), fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap())
        })
        .collect()
}

/// Run manually: `cargo test --release -p millrace-engine -- --ignored --nocapture benchmark_drivers`.
#[test]
#[ignore = "manual: a benchmark without assertions"]
fn benchmark_drivers() {
    const RUN: Duration = Duration::from_millis(400);
    // Interleave the variants, so that a load spike does not affect only one of them.
    for (open, bytes) in [(1, 100), (4, 100), (16, 100), (64, 100), (256, 100), (1, 65_536), (4, 65_536), (16, 65_536)]
    {
        for round in 0..3 {
            for (driver, blocking_write_bytes_max) in [
                (Driver::Glommio, 0),
                (Driver::Glommio, 1 << 20),
                (Driver::InlineWithoutUring, 0),
                (Driver::InlineWithoutUring, 1 << 20),
            ] {
                let dir = tempfile::Builder::new().tempdir_in(".").unwrap();
                let one = NodeConfig {
                    shards: Some(1),
                    segment_bytes: 64 << 20,
                    blocking_write_bytes_max,
                    ..config(dir.path(), driver)
                };
                let node = start(&one);
                let mut port = node.take_worker_port(0);
                let _ = call(&mut port, 0, 0, write(100));
                let mut latencies_us = Vec::new();
                let start = Instant::now();
                let mut free = open;
                while start.elapsed() < RUN {
                    for n in 0..std::mem::take(&mut free) {
                        let now_us = port.now_us();
                        port.send(ShardId(0), now_us << 16 | n as u64, now_us, write(bytes)).unwrap();
                    }
                    let mut got = Vec::new();
                    wait_for_replies(&mut port, |token, _| got.push(token >> 16));
                    let now_us = port.now_us();
                    free = got.len();
                    latencies_us.extend(got.iter().map(|sent_us| now_us - sent_us));
                }
                latencies_us.sort_unstable();
                let at = |part: usize| latencies_us[(latencies_us.len() * part / 1000).min(latencies_us.len() - 1)];
                println!(
                    "{driver:?} blocking {blocking_write_bytes_max:>7} round {round} open {open:>3} x {bytes:>5} B: \
                     {:>7.0}/s p50 {:>5} p99 {:>5} us",
                    latencies_us.len() as f64 / RUN.as_secs_f64(),
                    at(500),
                    at(990),
                );
            }
        }
    }
}
