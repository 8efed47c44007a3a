//! Runs the traces that all clients share against the state machine of a member. The file describes its format.

use std::collections::HashMap;
use std::mem;
use std::str::FromStr;
use std::time::Duration;

use tokio::time::Instant;

use super::RetryCause;
use super::event::Receipt;
use super::handler::{Batch, batch_of};
use super::jobs::{Job, Jobs};
use super::member::Member;
use super::pending::{Chunk, Retry};
use super::test_events::{batch, heartbeat};
use crate::proto::subscribe_response::Event;
use crate::proto::{Delivery, EventFailure, ReadResponse, SubscribeResponse, Trimmed};

/// This path is a symbolic link, which `cargo package` replaces with the file.
const TRACES: &str = include_str!("../../member-traces.txt");

#[test]
fn member_follows_the_shared_traces() {
    let traces: Vec<_> = TRACES.split("\n== ").skip(1).collect();
    assert!(!traces.is_empty());
    for trace in traces {
        let name = trace.lines().next().unwrap();
        let steps: Vec<_> = trace.lines().filter_map(|line| line.strip_prefix("    ")).collect();
        if steps[0].strip_prefix("only ").is_none_or(|clients| clients.contains("rust")) {
            let mut player = Player::new(name);
            steps.iter().for_each(|step| player.play(step));
        }
    }
}

struct Player {
    name: &'static str,
    member: Member,
    now: Instant,
    session_id: u64,
    /// The events that a handler or the application has received, by their cursors.
    receipts: HashMap<String, Receipt>,
    /// The arguments of the running handlers, by their cursors.
    batches: HashMap<String, Batch>,
    is_commit_due: bool,
    in_flight: Vec<Chunk>,
}

impl Player {
    fn new(name: &'static str) -> Self {
        Self {
            name,
            member: Member::new(None),
            now: Instant::now(),
            session_id: 100,
            receipts: HashMap::new(),
            batches: HashMap::new(),
            is_commit_due: false,
            in_flight: Vec::new(),
        }
    }

    fn play(&mut self, step: &str) {
        if let Some((count, body)) = step.strip_prefix("for ").and_then(|rest| rest.split_once(": ")) {
            for index in 0..number::<u32>(count) {
                body.replace('$', &index.to_string()).split("; ").for_each(|inner| self.play(inner));
            }
            return;
        }
        let (action, expected) = step.split_once(" -> ").unwrap_or((step, ""));
        let words = self.perform(&action.split(' ').collect::<Vec<_>>());
        self.is_commit_due |= self.member.take_commit_due();
        let result = if words.is_empty() { "nothing".to_owned() } else { words.join(" ") };
        assert!(expected.is_empty() || result == expected, "{}\n{step}: got {result}", self.name);
    }

    /// Returns the words of a step's result.
    fn perform(&mut self, action: &[&str]) -> Vec<String> {
        match *action {
            ["only", ..] => {}
            ["run", concurrency] => {
                self.member = Member::new(Some(Jobs::new(number(concurrency))));
                self.connect("first");
            }
            ["subscribe"] => self.connect("first"),
            ["event", cursor, ref options @ ..] => {
                assert!(self.member.receive(response(cursor, options), self.now).is_none());
            }
            ["next"] => self.member.finish_current(),
            ["next", cursor, ref options @ ..] => return self.next_event(response(cursor, options)),
            ["start"] => return self.start(),
            ["drain"] => return self.drain(),
            ["batch", cursor] => return vec![describe_batch(&self.batches[cursor])],
            ["ack", cursor] => self.end(cursor, Ok(())),
            ["fail", cursor, ref options @ ..] => {
                let delay = option(options, "delay_ms").map(|ms| Duration::from_millis(number(ms)));
                self.end(cursor, Err(Retry::new(option(options, "reason").unwrap_or("scripted"), delay)));
            }
            ["wait", duration_ms] => {
                self.now += Duration::from_millis(number(duration_ms));
                self.member.tick(self.now);
                self.member.prune();
            }
            ["stop"] => self.member.stop(),
            ["disconnect"] => self.member.end_session(),
            ["connect", member_id] => self.connect(member_id),
            ["refuse"] => self.member.forget_id("first"),
            ["due"] => return self.due(),
            ["report"] => return self.report(),
            ["send"] => return self.send(),
            ["stored"] => self.store(),
            ["commit"] => {
                let sent = self.send();
                self.store();
                return sent;
            }
            ["requests"] => {
                let size = |chunk: &Chunk| (chunk.cursors().len() + chunk.failures().len()).to_string();
                return self.member.pending().chunks().iter().map(size).collect();
            }
            _ => panic!("unknown step {action:?}"),
        }
        Vec::new()
    }

    fn connect(&mut self, member_id: &str) {
        self.session_id += 1;
        self.member.start_session(heartbeat(member_id, self.session_id));
    }

    fn next_event(&mut self, response: SubscribeResponse) -> Vec<String> {
        self.member.finish_current();
        let receipt = self.member.receive(response, self.now).and_then(|event| event.receipt);
        receipt.map(|receipt| self.keep(receipt)).into_iter().collect()
    }

    /// Keeps a receipt for later steps, and returns its cursor.
    fn keep(&mut self, receipt: Receipt) -> String {
        let cursor = text(&receipt.cursor);
        self.receipts.insert(cursor.clone(), receipt);
        cursor
    }

    fn start(&mut self) -> Vec<String> {
        let mut started = Vec::new();
        while let Some(Job { stream, kind, receipt, .. }) = self.member.start_job(self.now) {
            if let Some(argument) = batch_of(&stream, kind, &receipt) {
                let cursor = self.keep(receipt);
                self.batches.insert(cursor.clone(), argument);
                started.push(cursor);
            } else {
                self.member.end_job(&receipt, Ok(()));
            }
        }
        started
    }

    fn drain(&mut self) -> Vec<String> {
        let mut handled = Vec::new();
        loop {
            let started = self.start();
            if started.is_empty() {
                return handled;
            }
            started.iter().for_each(|cursor| self.end(cursor, Ok(())));
            handled.extend(started);
        }
    }

    fn end(&mut self, cursor: &str, result: Result<(), Retry>) {
        let receipt = &self.receipts[cursor];
        if self.batches.remove(cursor).is_some() {
            self.member.end_job(receipt, result);
        } else if let Err(retry) = result {
            self.member.fail(receipt, retry);
        } else {
            self.member.ack(receipt);
        }
    }

    fn due(&self) -> Vec<String> {
        let words = [
            self.is_commit_due.then_some("commit"),
            self.member.is_report_due().then_some("report"),
            self.member.is_session_over().then_some("reconnect"),
        ];
        words.into_iter().flatten().map(str::to_owned).collect()
    }

    fn report(&mut self) -> Vec<String> {
        let Some(report) = self.member.take_report().and_then(|request| request.message.report) else {
            return Vec::new();
        };
        assert_eq!(report.session_id, self.session_id);
        let mut words = vec![format!("finished={}", report.finished)];
        words.extend(report.long_jobs.iter().map(|job| format!("long={}/{}", text(&job.cursor), job.weight)));
        words.sort();
        words.extend(report.stopping.then(|| "stopping".to_owned()));
        words.extend(report.busy.then(|| "busy".to_owned()));
        words
    }

    fn send(&mut self) -> Vec<String> {
        self.is_commit_due = false;
        self.in_flight = self.member.pending().chunks();
        let mut words = Vec::new();
        for chunk in &self.in_flight {
            let message = self.member.request(chunk).message;
            words.extend(message.cursors.iter().map(|cursor| text(cursor)));
            words.extend(message.failures.iter().map(describe_failure));
        }
        words.sort();
        words
    }

    fn store(&mut self) {
        for chunk in mem::take(&mut self.in_flight) {
            self.member.forget(&chunk);
        }
    }
}

fn response(cursor: &str, options: &[&str]) -> SubscribeResponse {
    let (stream_id, range) = cursor.trim_end_matches('\'').split_once(':').unwrap();
    let (first, end) = range.split_once("..").unwrap();
    let mut response = batch(number(stream_id), number(first)..number(end));
    let mut weight = 1;
    match option(options, "kind") {
        None => {
            let Some(Event::Batch(read)) = &mut response.event else { unreachable!() };
            let timestamp = option(options, "timestamp").map_or(0, number);
            read.records.iter_mut().for_each(|record| record.timestamp = timestamp);
            weight = u32::try_from(read.records.len()).unwrap();
        }
        Some("empty") => response.event = Some(Event::Batch(ReadResponse::default())),
        Some("trimmed") => {
            response.event = Some(Event::Trimmed(Trimmed { start_seq_num: number(first), end_seq_num: number(end) }));
        }
        Some(_) => response.event = None,
    }
    response.cursor = cursor.to_owned().into();
    response.delivery = Some(Delivery {
        weight,
        attempt: option(options, "attempt").map_or(1, number),
        report_after: option(options, "report_after").map_or(100, number),
        generation: option(options, "generation").map_or(0, number),
        failures: option(options, "failures").map_or(0, number),
        retry_cause: option(options, "retry_cause").unwrap_or_default().to_owned(),
        at_position: options.contains(&"at_position"),
        commit_now: options.contains(&"commit_now"),
        may_return: options.contains(&"may_return"),
    });
    response
}

fn describe_batch(argument: &Batch) -> String {
    let Batch { records, missed, attempt, failures, retry_cause, .. } = argument;
    let cause = retry_cause.map_or("", RetryCause::name);
    format!("records={} missed={missed} attempt={attempt} failures={failures} retry_cause={cause}", records.len())
}

fn describe_failure(failure: &EventFailure) -> String {
    let cursor = text(&failure.cursor);
    match failure.delay_ms {
        Some(delay_ms) => format!("postponed={cursor}/{delay_ms}/{}", failure.reason),
        None if failure.unstarted => format!("returned={cursor}"),
        None => format!("failed={cursor}"),
    }
}

fn option<'a>(options: &[&'a str], name: &str) -> Option<&'a str> {
    options.iter().find_map(|&word| word.strip_prefix(name)?.strip_prefix('='))
}

fn number<T: FromStr>(digits: &str) -> T {
    digits.parse().unwrap_or_else(|_| panic!("`{digits}` is not a number"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
