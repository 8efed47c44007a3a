//! The concurrent clients of a run. They share the streams, the history and an estimate of each stream's state.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use model::FencingToken;
use sim::history::{Call, History, Outcome, Refusal};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::client::{self, Done};
use super::plan::{self, Dice, Guess, Plan};
use super::wire::{Access, Wire};

/// Observations that are not part of the history.
#[derive(Debug)]
pub(super) struct Notes {
    /// The longest period in which no client received a response.
    pub(super) outage_max: Duration,
    /// The first few responses that violated the protocol.
    pub(super) breaches: Vec<String>,
    /// The reason that the run ended early, if it did.
    pub(super) ended_early: Option<&'static str>,
}

/// The workload of all clients.
#[derive(Debug)]
pub(super) struct Crew(Rc<Shared>);

#[derive(Debug)]
struct Shared {
    streams: Vec<String>,
    operations_max: u64,
    operations: Cell<u64>,
    records_read: Cell<usize>,
    is_over: Cell<bool>,
    over: Notify,
    history: RefCell<History>,
    /// One estimate per stream.
    guesses: RefCell<Vec<Guess>>,
    answered_at: Cell<Instant>,
    notes: RefCell<Notes>,
}

impl Crew {
    pub(super) fn new(streams: &[String], operations_max: u64) -> Self {
        let mut history = History::default();
        for stream in streams {
            history.stream(stream);
        }
        Self(Rc::new(Shared {
            streams: streams.to_vec(),
            operations_max,
            operations: Cell::new(0),
            records_read: Cell::new(0),
            is_over: Cell::new(false),
            over: Notify::new(),
            history: RefCell::new(history),
            guesses: RefCell::new(vec![Guess::default(); streams.len()]),
            answered_at: Cell::new(Instant::now()),
            notes: RefCell::new(Notes { outage_max: Duration::ZERO, breaches: Vec::new(), ended_early: None }),
        }))
    }

    /// Runs `count` clients until the duration expires, a limit is reached or the user interrupts. A second interrupt
    /// exits the process.
    pub(super) async fn work(&self, access: &Rc<Access>, count: u64, seed: u64, duration: Duration) {
        self.0.answered_at.set(Instant::now());
        let mut clients = JoinSet::new();
        for client in 0..count {
            let (shared, wire) = (Rc::clone(&self.0), Wire::new(Rc::clone(access)));
            clients.spawn_local(work(shared, wire, Dice::new(seed, client), client));
        }
        tokio::select! {
            () = tokio::time::sleep(duration) => {}
            () = self.0.over.notified() => {}
            _ = tokio::signal::ctrl_c() => {
                self.0.end_early("interrupted");
                tokio::task::spawn_local(async {
                    if tokio::signal::ctrl_c().await.is_ok() {
                        std::process::exit(EXIT_INTERRUPTED);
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
        self.0.note_outage();
    }

    /// Reads every stream from its first record to its tail, and records the reads under the ID `client`.
    ///
    /// # Errors
    /// Fails if a stream stays unreadable for too long.
    pub(super) async fn read_everything(&self, access: &Rc<Access>, client: u64) -> Result<(), String> {
        let mut wire = Wire::new(Rc::clone(access));
        for stream in &self.0.streams {
            let deadline = Instant::now() + FINAL_READ_MAX;
            let plan = Plan::Read { from: 0 };
            loop {
                if wire.connect().await.is_ok() {
                    let done = self.0.recorded(&mut wire, stream, &plan, client, usize::MAX).await;
                    if done.was_answered && matches!(done.outcome, Outcome::Read(_)) {
                        break;
                    }
                }
                if Instant::now() > deadline {
                    return Err(format!("no response for stream {stream}"));
                }
                tokio::time::sleep(PAUSE_MAX).await;
            }
        }
        Ok(())
    }

    /// Returns the recorded history and observations.
    pub(super) fn finish(self) -> (History, Notes) {
        let notes = Notes {
            outage_max: self.0.notes.borrow().outage_max,
            breaches: self.0.notes.borrow().breaches.clone(),
            ended_early: self.0.notes.borrow().ended_early,
        };
        (self.0.history.take(), notes)
    }
}

/// Runs one client until the run ends.
async fn work(shared: Rc<Shared>, mut wire: Wire, mut dice: Dice, client: u64) {
    let mut pause = PAUSE_MIN;
    for number in 0.. {
        if shared.is_over.get() {
            return;
        }
        if wire.connect().await.is_err() {
            // No request was sent, so there is nothing to record.
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            continue;
        }
        let index = usize::try_from(dice.below(shared.streams.len() as u64)).expect("an index");
        let plan = plan::draw(&mut dice, &shared.guesses.borrow()[index], client, number);
        let done = shared.recorded(&mut wire, &shared.streams[index], &plan, client, READ_RECORDS_MAX).await;
        if done.was_answered {
            pause = PAUSE_MIN;
            shared.learn(index, &plan, &done.outcome);
        }
        if matches!(done.outcome, Outcome::Unknown | Outcome::Failed | Outcome::Refused(Refusal::Other(_))) {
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

impl Shared {
    /// Executes an operation and records its start and finish in the history.
    async fn recorded(&self, wire: &mut Wire, stream: &str, plan: &Plan, client: u64, records_max: usize) -> Done {
        let call: Call = client::call(plan);
        let op = self.history.borrow_mut().stream(stream).start(client, call);
        let done = client::carry_out(wire, stream, plan, records_max).await;
        self.history.borrow_mut().stream(stream).finish(op, done.outcome.clone());
        if done.was_answered {
            self.note_outage();
        }
        if let Outcome::Read(answer) = &done.outcome {
            self.records_read.set(self.records_read.get() + answer.records.len());
        }
        if let Some(breach) = &done.breach {
            let breaches = &mut self.notes.borrow_mut().breaches;
            if breaches.len() < BREACHES_MAX {
                breaches.push(format!("stream {stream}: {breach}"));
            }
        }
        done
    }

    /// Records a response, which ends the current outage, if any.
    fn note_outage(&self) {
        let now = Instant::now();
        let outage = now - self.answered_at.replace(now);
        let longest = &mut self.notes.borrow_mut().outage_max;
        *longest = outage.max(*longest);
    }

    /// Updates the estimated tail and fencing token from an outcome. A wrong estimate causes a failed condition, which
    /// is also worth testing.
    fn learn(&self, index: usize, plan: &Plan, outcome: &Outcome) {
        let guess = &mut self.guesses.borrow_mut()[index];
        match outcome {
            Outcome::Appended(ack) => {
                guess.tail = ack.tail.unwrap_or(ack.end);
                if let Plan::Append(batch) = plan
                    && let Some(token) = batch.recorded().sets_fencing_token
                {
                    guess.token = token;
                }
            }
            Outcome::Tail(tail) => guess.tail = *tail,
            Outcome::Read(answer) => guess.tail = answer.tail.unwrap_or(guess.tail),
            Outcome::Refused(Refusal::SeqNumMismatch { actual }) => guess.tail = *actual,
            Outcome::Refused(Refusal::FencingTokenMismatch { actual }) if FencingToken::try_from(&**actual).is_ok() => {
                guess.token.clone_from(actual);
            }
            // Ignore a token that no client could have set.
            Outcome::Refused(Refusal::FencingTokenMismatch { .. }) => {}
            Outcome::Refused(Refusal::Other(_)) | Outcome::Unknown | Outcome::Failed => {}
        }
    }

    fn end_early(&self, why: &'static str) {
        self.notes.borrow_mut().ended_early.get_or_insert(why);
        self.is_over.set(true);
        self.over.notify_one();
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
const BREACHES_MAX: usize = 5;
/// The exit status that shells use for SIGINT.
const EXIT_INTERRUPTED: i32 = 130;
