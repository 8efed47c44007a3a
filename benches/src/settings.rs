//! The validated settings of a run: the command-line arguments with all defaults applied.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
pub(crate) use client::Endpoint;
pub(crate) use client::session::Protocol;
use model::limits::RECORD_METERED_BYTES_MAX;

use crate::args::{BenchArgs, Scenario};
use crate::temporary_server::TemporaryServer;

/// The settings of a run.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) endpoint: Endpoint,
    pub(crate) scenarios: Vec<Scenario>,
    pub(crate) repeat: u32,
    pub(crate) warmup: Duration,
    pub(crate) duration: Duration,
    pub(crate) threads: usize,
    pub(crate) concurrency: Option<usize>,
    pub(crate) record_bytes: Option<usize>,
    pub(crate) streams: Option<usize>,
    pub(crate) rate: Option<f64>,
    pub(crate) unary: Protocol,
    pub(crate) session: Protocol,
    /// The directory for the disk baseline, or `None` if baselines are disabled.
    pub(crate) baseline_dir: Option<PathBuf>,
    pub(crate) catch_up_bytes: u64,
    pub(crate) tails: usize,
    pub(crate) server_pid: Option<u32>,
    /// The most that one stream can hold in bytes, if it is known.
    pub(crate) stream_bytes_max: Option<u64>,
    pub(crate) quick: bool,
}

impl Settings {
    /// Applies the defaults. `server` is the temporary server, which exists unless the arguments have an endpoint.
    pub(crate) fn resolve(
        args: BenchArgs,
        dir: Option<PathBuf>,
        server: Option<&TemporaryServer>,
    ) -> anyhow::Result<Self> {
        let endpoint = match server {
            Some(server) => Endpoint::local(server.address),
            None => Endpoint::parse_with_ca(&args.endpoint.unwrap_or_default(), args.ca.as_deref())?,
        };
        let quick = args.quick;
        let scenarios = match (args.all, args.scenario.is_empty()) {
            (true, _) => Scenario::ALL.to_vec(),
            (false, true) => Scenario::DEFAULT.to_vec(),
            (false, false) => args.scenario,
        };
        let record_bytes = match args.record_bytes {
            Some(bytes) if bytes + RECORD_OVERHEAD_BYTES > RECORD_METERED_BYTES_MAX => {
                bail!("a record's metered size must not exceed 1 MiB: use a smaller --record-bytes");
            }
            bytes => bytes.map(|b| usize::try_from(b).expect("at most 1 MiB")),
        };
        let protocol = |is_http2| match (args.grpc, is_http2) {
            (true, _) => Protocol::Grpc,
            (false, true) => Protocol::Http2,
            (false, false) => Protocol::Http1,
        };
        Ok(Self {
            endpoint: endpoint.with_token(args.token.as_deref())?,
            scenarios,
            repeat: args.repeat.unwrap_or(if quick { 1 } else { 5 }),
            warmup: Duration::from_millis(if quick { 500 } else { 1000 }),
            duration: args.duration.unwrap_or(Duration::from_secs(if quick { 2 } else { 5 })),
            threads: usize::from(args.threads),
            concurrency: args.concurrency,
            record_bytes,
            streams: args.streams,
            rate: args.rate,
            unary: protocol(args.http2),
            session: protocol(args.session_http == 2),
            baseline_dir: dir.filter(|_| !args.no_baselines),
            catch_up_bytes: args.catch_up_bytes.unwrap_or(if quick { 128 << 20 } else { 2 << 30 }),
            tails: args.tails.unwrap_or(if quick { 500 } else { 10_000 }),
            server_pid: server.map(|server| server.pid).or(args.server_pid),
            stream_bytes_max: server.and_then(TemporaryServer::log_bytes),
            quick,
        })
    }

    /// Returns `--record-bytes` if it was given, and the scenario's `default` otherwise.
    pub(crate) fn record_bytes_or(&self, default: usize) -> usize {
        self.record_bytes.unwrap_or(default)
    }
}

/// Metered overhead of a record in bytes, in addition to its body.
pub(crate) const RECORD_OVERHEAD_BYTES: u64 = 8;
