//! The validated settings of a run: the command-line arguments with all defaults applied.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use commands::ConnectionArgs;
use model::limits::RECORD_METERED_BYTES_MAX;

use crate::args::{BenchArgs, Scenario};
use crate::kafka::cluster::{Cluster, Login};
use crate::machine;
use crate::process::ServerProcesses;
use crate::temporary_server::TemporaryServer;
pub(crate) use crate::transport::Endpoint;
pub(crate) use crate::transport::session::Protocol;

/// The settings of a run.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// The server. With `--kafka-bootstrap`, this is that broker, and it receives no HTTP requests.
    pub(crate) endpoint: Endpoint,
    /// Invariant: present if any scenario uses the Kafka protocol.
    pub(crate) kafka: Option<Cluster>,
    pub(crate) scenarios: Vec<Scenario>,
    pub(crate) repeat: u32,
    pub(crate) warmup: Duration,
    pub(crate) duration: Duration,
    pub(crate) threads: usize,
    pub(crate) concurrency: Option<usize>,
    pub(crate) record_bytes: Option<usize>,
    pub(crate) streams: Option<usize>,
    pub(crate) active_streams: Option<usize>,
    pub(crate) rate: Option<f64>,
    pub(crate) unary: Protocol,
    pub(crate) session: Protocol,
    /// The directory for the disk baseline, or `None` if baselines are disabled.
    pub(crate) baseline_dir: Option<PathBuf>,
    pub(crate) catch_up_bytes: u64,
    pub(crate) tails: usize,
    pub(crate) server_processes: ServerProcesses,
    /// The most that one stream of the temporary server can hold in bytes, once that server has reported it.
    pub(crate) stream_bytes_max: Option<u64>,
    pub(crate) quick: bool,
}

impl Settings {
    /// Applies the defaults. `server` is the temporary server, which exists unless the arguments name a server.
    pub(crate) fn resolve(
        args: &BenchArgs,
        scenarios: Vec<Scenario>,
        dir: Option<PathBuf>,
        server: Option<&TemporaryServer>,
    ) -> anyhow::Result<Self> {
        let endpoint = match server {
            Some(server) => Endpoint::local(server.startup.address),
            None => remote_endpoint(args)?,
        };
        let has_kafka = scenarios.iter().any(|scenario| scenario.is_kafka());
        let kafka = has_kafka.then(|| kafka_cluster(args, &endpoint, server)).transpose()?;
        let quick = args.quick;
        let record_bytes = match args.record_bytes {
            Some(bytes) if bytes + RECORD_OVERHEAD_BYTES > RECORD_METERED_BYTES_MAX => {
                bail!("a record's metered size must not exceed 1 MiB: use a smaller --record-bytes");
            }
            bytes => bytes.map(|b| usize::try_from(b).expect("at most 1 MiB")),
        };
        let protocol = |is_http2| match (args.uses_http(), is_http2) {
            (false, _) => Protocol::Grpc,
            (true, true) => Protocol::Http2,
            (true, false) => Protocol::Http1,
        };
        let pids = server.map_or_else(|| args.server_pid.into_iter().collect(), |server| server.startup.pids.clone());
        Ok(Self {
            endpoint: endpoint.with_token(args.token.as_deref())?,
            kafka,
            scenarios,
            repeat: args.repeat.unwrap_or(if quick { 1 } else { 5 }),
            warmup: Duration::from_millis(if quick { 500 } else { 1000 }),
            duration: args.duration.unwrap_or(Duration::from_secs(if quick { 2 } else { 5 })),
            threads: args.threads.map_or_else(|| default_threads(machine::cpus_count()), usize::from),
            concurrency: args.concurrency,
            record_bytes,
            streams: args.streams,
            active_streams: args.active_streams,
            rate: args.rate,
            unary: protocol(args.http2),
            session: if args.idempotent { Protocol::IdempotentGrpc } else { protocol(args.session_http != Some(1)) },
            baseline_dir: dir.filter(|_| !args.no_baselines),
            catch_up_bytes: args.catch_up_bytes.unwrap_or(if quick { 128 << 20 } else { 2 << 30 }),
            tails: args.tails.unwrap_or(if quick { 500 } else { 10_000 }),
            server_processes: ServerProcesses(pids),
            stream_bytes_max: None,
            quick,
        })
    }

    /// Returns the settings of one scenario of the run.
    pub(crate) fn of_scenario(&self, scenario: Scenario) -> Self {
        Self { rate: self.rate.filter(|_| uses_rate(scenario, &self.scenarios)), ..self.clone() }
    }

    /// Returns `--record-bytes` if it was given, and the scenario's `default` otherwise.
    pub(crate) fn record_bytes_or(&self, default: usize) -> usize {
        self.record_bytes.unwrap_or(default)
    }

    /// Returns a scenario's default number of streams or of appends in flight, raised to keep all threads busy.
    pub(crate) fn scaled(&self, default: usize) -> usize {
        default * self.threads.div_ceil(THREADS_PER_DEFAULT_LOAD)
    }

    /// Returns the brokers. Only a Kafka scenario may call this.
    pub(crate) const fn kafka(&self) -> &Cluster {
        self.kafka.as_ref().expect("a run with a Kafka scenario has brokers")
    }
}

/// Returns the scenarios to run. Fails if one of them cannot use the server that the arguments name.
pub(crate) fn select_scenarios(args: &BenchArgs) -> anyhow::Result<Vec<Scenario>> {
    let is_possible = |scenario: &Scenario| {
        if scenario.is_kafka() { args.endpoint.is_none() } else { args.kafka_bootstrap.is_none() }
    };
    if let Some(scenario) = args.scenario.iter().copied().find(|scenario| !is_possible(scenario)) {
        let flags = ["--endpoint", "--kafka-bootstrap"];
        let (needed, given) = if scenario.is_kafka() { (flags[1], flags[0]) } else { (flags[0], flags[1]) };
        bail!("the scenario {} needs {needed} instead of {given}", scenario.name());
    }
    Ok(if !args.scenario.is_empty() {
        args.scenario.clone()
    } else if args.all || args.kafka_bootstrap.is_some() {
        Scenario::ALL.into_iter().filter(is_possible).collect()
    } else {
        Scenario::DEFAULT.to_vec()
    })
}

/// Returns true if `--rate` is meant for `scenario` in a run of `all`.
///
/// The rate of `open-loop` would cap the results of other scenarios. The rate of any concurrent load would overload a
/// scenario that sends one append at a time, which would then measure its own queue.
fn uses_rate(scenario: Scenario, all: &[Scenario]) -> bool {
    const SEQUENTIAL: [Scenario; 6] = [
        Scenario::UnaryLatency,
        Scenario::TailLatency,
        Scenario::BusyReaders,
        Scenario::OpenSessions,
        Scenario::KafkaProduceLatency,
        Scenario::KafkaEndToEnd,
    ];
    if all.contains(&Scenario::OpenLoop) {
        return scenario == Scenario::OpenLoop;
    }
    !SEQUENTIAL.contains(&scenario) || all.iter().all(|other| SEQUENTIAL.contains(other))
}

/// Returns the number of threads on a machine with `cpus_count` CPUs. The other half is for a server on that machine,
/// and for the kernel's network processing.
fn default_threads(cpus_count: usize) -> usize {
    (cpus_count / 2).clamp(1, DEFAULT_THREADS_MAX)
}

/// Resolves `--endpoint` or `--kafka-bootstrap`, and loads the certificates.
fn remote_endpoint(args: &BenchArgs) -> anyhow::Result<Endpoint> {
    let scheme = if args.kafka_tls || args.ca.is_some() || args.client_cert.is_some() { "https" } else { "http" };
    let broker = args.kafka_bootstrap.as_ref().map(|address| format!("{scheme}://{address}"));
    let connection = ConnectionArgs {
        endpoint: broker.or_else(|| args.endpoint.clone()),
        token: None,
        ca: args.ca.clone(),
        client_cert: args.client_cert.clone(),
        client_key: args.client_key.clone(),
    };
    Endpoint::resolve(&connection)
}

fn kafka_cluster(args: &BenchArgs, endpoint: &Endpoint, server: Option<&TemporaryServer>) -> anyhow::Result<Cluster> {
    let bootstrap = match server {
        Some(server) => {
            Endpoint::local(server.startup.kafka_address.context("the temporary server has no Kafka listener")?)
        }
        None => endpoint.clone(),
    };
    let login = args.kafka_user.clone().zip(args.token.clone()).map(|(user, password)| Login { user, password });
    Ok(Cluster { bootstrap, login, topic_config: args.kafka_topic_config.iter().cloned().collect() })
}

/// Metered overhead of a record in bytes, in addition to its body.
pub(crate) const RECORD_OVERHEAD_BYTES: u64 = 8;
const DEFAULT_THREADS_MAX: usize = 32;
/// The number of threads that the default load of a scenario keeps busy.
const THREADS_PER_DEFAULT_LOAD: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_does_not_overload_or_cap_the_other_scenarios_of_a_run() {
        let paced = |all: &[Scenario]| all.iter().copied().filter(|it| uses_rate(*it, all)).collect::<Vec<_>>();
        assert_eq!(paced(&Scenario::DEFAULT), [Scenario::OpenLoop]);
        assert_eq!(paced(&[Scenario::KafkaProduceLatency, Scenario::KafkaProduce]), [Scenario::KafkaProduce]);
        assert_eq!(paced(&[Scenario::UnaryLatency]), [Scenario::UnaryLatency]);
    }

    #[test]
    fn the_generator_takes_half_of_the_cpus() {
        assert_eq!([1, 2, 3, 16, 64, 192].map(default_threads), [1, 1, 1, 8, 32, 32]);
    }
}
