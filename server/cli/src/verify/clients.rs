//! The concurrent clients of a run. They share the streams, the history and an estimate of each stream's state.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::bail;
use commands::Endpoint;
use commands::http::HttpClient;
use commands::output::EXIT_INTERRUPTED;
use history::{Call, History, Outcome, Rejection};
use model::FencingToken;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::execute::{self, OperationResult, Target};
use super::plan::{self, PlannedOperation, StreamEstimate, WorkloadRng};

/// Observations that are not part of the history.
#[derive(Debug)]
pub(super) struct RunObservations {
    /// The longest period in which no client received a response.
    pub(super) outage_max: Duration,
    /// The first few responses that violated the protocol.
    pub(super) violations: Vec<String>,
    /// The reason that the run ended early, if it did.
    pub(super) ended_early: Option<&'static str>,
}

/// The workload of all clients.
#[derive(Debug)]
pub(super) struct VerifyWorkload(Rc<WorkloadState>);

#[derive(Debug)]
struct WorkloadState {
    streams: Vec<Target>,
    operations_max: u64,
    operations: Cell<u64>,
    records_read: Cell<usize>,
    is_over: Cell<bool>,
    finished: Notify,
    history: RefCell<History>,
    /// One estimate per stream.
    estimates: RefCell<Vec<StreamEstimate>>,
    last_response_at: Cell<Instant>,
    observations: RefCell<RunObservations>,
}

impl VerifyWorkload {
    pub(super) fn new(streams: &[Target], operations_max: u64) -> Self {
        let mut history = History::default();
        for stream in streams {
            history.stream(&stream.stream);
        }
        Self(Rc::new(WorkloadState {
            streams: streams.to_vec(),
            operations_max,
            operations: Cell::new(0),
            records_read: Cell::new(0),
            is_over: Cell::new(false),
            finished: Notify::new(),
            history: RefCell::new(history),
            estimates: RefCell::new(vec![StreamEstimate::default(); streams.len()]),
            last_response_at: Cell::new(Instant::now()),
            observations: RefCell::new(RunObservations {
                outage_max: Duration::ZERO,
                violations: Vec::new(),
                ended_early: None,
            }),
        }))
    }

    /// Runs `count` clients until the duration expires, a limit is reached or the user interrupts. A second interrupt
    /// exits the process.
    pub(super) async fn run(&self, endpoint: &Endpoint, count: u64, seed: u64, duration: Duration) {
        self.0.last_response_at.set(Instant::now());
        let mut clients = JoinSet::new();
        for client in 0..count {
            let shared = Rc::clone(&self.0);
            let connection = HttpClient::new(endpoint.clone());
            clients.spawn_local(run_client(shared, connection, WorkloadRng::new(seed, client), client));
        }
        tokio::select! {
            () = tokio::time::sleep(duration) => {}
            () = self.0.finished.notified() => {}
            _ = tokio::signal::ctrl_c() => {
                self.0.end_early("interrupted");
                tokio::task::spawn_local(async {
                    if tokio::signal::ctrl_c().await.is_ok() {
                        std::process::exit(i32::from(EXIT_INTERRUPTED));
                    }
                });
            }
        }
        self.0.is_over.set(true);
        // Each client finishes its current request, which takes a few seconds at most.
        while let Some(ended) = clients.join_next().await {
            if let Err(error) = ended {
                std::panic::resume_unwind(error.into_panic());
            }
        }
        self.0.record_response();
    }

    /// Reads every stream from its first record to its tail, and records the reads under the ID `client`.
    ///
    /// # Errors
    /// Fails if a stream stays unreadable for too long.
    pub(super) async fn read_everything(&self, endpoint: &Endpoint, client: u64) -> anyhow::Result<()> {
        let mut connection = HttpClient::new(endpoint.clone());
        for stream in &self.0.streams {
            let deadline = Instant::now() + FINAL_READ_MAX;
            let plan = PlannedOperation::Read { from: 0 };
            loop {
                if connection.connect().await.is_ok() {
                    let result = self.0.execute_and_record(&mut connection, stream, &plan, client, usize::MAX).await;
                    if result.has_response && matches!(result.outcome, Outcome::Read(_)) {
                        break;
                    }
                }
                if Instant::now() > deadline {
                    bail!("no response for stream {}", stream.stream);
                }
                tokio::time::sleep(PAUSE_MAX).await;
            }
        }
        Ok(())
    }

    /// Returns the recorded history and observations.
    pub(super) fn finish(self) -> (History, RunObservations) {
        let observations = RunObservations {
            outage_max: self.0.observations.borrow().outage_max,
            violations: self.0.observations.borrow().violations.clone(),
            ended_early: self.0.observations.borrow().ended_early,
        };
        (self.0.history.take(), observations)
    }
}

/// Runs one client until the run ends.
async fn run_client(shared: Rc<WorkloadState>, mut connection: HttpClient, mut rng: WorkloadRng, client: u64) {
    let mut pause = PAUSE_MIN;
    for number in 0.. {
        if shared.is_over.get() {
            return;
        }
        if connection.connect().await.is_err() {
            // No request was sent, so there is nothing to record.
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            continue;
        }
        let index = usize::try_from(rng.below(shared.streams.len() as u64)).expect("an index");
        let plan = plan::generate(&mut rng, &shared.estimates.borrow()[index], client, number);
        let result =
            shared.execute_and_record(&mut connection, &shared.streams[index], &plan, client, READ_RECORDS_MAX).await;
        if result.has_response {
            pause = PAUSE_MIN;
            shared.update_estimate(index, &plan, &result.outcome);
        }
        if matches!(result.outcome, Outcome::Unknown | Outcome::Failed | Outcome::Rejected(Rejection::Other(_))) {
            tokio::time::sleep(pause).await;
        }
        shared.operations.set(shared.operations.get() + 1);
        if shared.operations.get() >= shared.operations_max {
            shared.end_early("reached --operations-max");
        }
        if shared.records_read.get() >= RECORDS_READ_MAX {
            shared.end_early("reached the limit on read records held in memory");
        }
    }
}

impl WorkloadState {
    /// Executes an operation and records its start and finish in the history.
    async fn execute_and_record(
        &self,
        connection: &mut HttpClient,
        target: &Target,
        plan: &PlannedOperation,
        client: u64,
        records_max: usize,
    ) -> OperationResult {
        let stream = target.stream.as_str();
        let call: Call = execute::history_call(plan);
        let op = self.history.borrow_mut().stream(stream).start(client, call);
        let result = execute::execute(connection, target, plan, records_max).await;
        self.history.borrow_mut().stream(stream).finish(op, result.outcome.clone());
        if result.has_response {
            self.record_response();
        }
        if let Outcome::Read(read) = &result.outcome {
            self.records_read.set(self.records_read.get() + read.records.len());
        }
        if let Some(violation) = &result.violation {
            let violations = &mut self.observations.borrow_mut().violations;
            if violations.len() < VIOLATIONS_MAX {
                violations.push(format!("stream {stream}: {violation}"));
            }
        }
        result
    }

    /// Records a response, which ends the current outage, if any.
    fn record_response(&self) {
        let now = Instant::now();
        let outage = now - self.last_response_at.replace(now);
        let longest = &mut self.observations.borrow_mut().outage_max;
        *longest = outage.max(*longest);
    }

    /// Updates the estimated tail and fencing token from an outcome. A wrong estimate causes a failed condition, which
    /// is also worth testing.
    fn update_estimate(&self, index: usize, plan: &PlannedOperation, outcome: &Outcome) {
        let estimate = &mut self.estimates.borrow_mut()[index];
        match outcome {
            Outcome::Appended(ack) => {
                estimate.tail = ack.tail.unwrap_or(ack.end);
                if let PlannedOperation::Append(batch) = plan
                    && let Some(token) = batch.to_history().sets_fencing_token
                {
                    estimate.token = token;
                }
            }
            Outcome::Tail(tail) => estimate.tail = *tail,
            Outcome::Read(read) => estimate.tail = read.tail.unwrap_or(estimate.tail),
            Outcome::Rejected(Rejection::SeqNumMismatch { actual }) => estimate.tail = *actual,
            Outcome::Rejected(Rejection::FencingTokenMismatch { actual })
                if FencingToken::try_from(&**actual).is_ok() =>
            {
                estimate.token.clone_from(actual);
            }
            // Ignore a token that no client could have set.
            Outcome::Rejected(Rejection::FencingTokenMismatch { .. }) => {}
            Outcome::Rejected(Rejection::Other(_)) | Outcome::Unknown | Outcome::Failed => {}
        }
    }

    fn end_early(&self, reason: &'static str) {
        self.observations.borrow_mut().ended_early.get_or_insert(reason);
        self.is_over.set(true);
        self.finished.notify_one();
    }
}

/// Initial backoff after a failure. It doubles after each failed connection attempt.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Maximum backoff. It is short, so that the end of an outage is measured accurately.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Time for which a stream may be unreadable during the final read.
const FINAL_READ_MAX: Duration = Duration::from_secs(30);
/// Maximum records per read, except for the final read.
const READ_RECORDS_MAX: usize = 10_000;
/// Maximum records of all reads together, at 24 bytes each. The run ends early at this limit.
const RECORDS_READ_MAX: usize = 16_000_000;
/// Maximum protocol violations that are retained. One is enough for the verdict.
const VIOLATIONS_MAX: usize = 5;
