//! Randomized tests: histories of a linearizable stream must pass the check, and must fail it after one anomaly is
//! injected.

use super::*;

/// `SplitMix64`.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end.max(1)
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        from.get(usize::try_from(self.below(from.len() as u64)).expect("an index"))
    }
}

/// A linearizable stream and its clients. An operation starts, takes effect and finishes at three separate times. An
/// append can still take effect after its client has abandoned it.
struct Model {
    rng: SplitMix64,
    history: StreamHistory,
    contents: Vec<(BodyHash, u64)>,
    token: String,
    trim_point: u64,
    /// Unfinished operations, each with its outcome once it has taken effect.
    in_flight: Vec<(OpId, Option<Outcome>)>,
    /// Abandoned appends that have not taken effect yet.
    abandoned: Vec<OpId>,
    names: u64,
}

impl Model {
    fn run(seed: u64, operations: usize) -> StreamHistory {
        let mut model = Self {
            rng: SplitMix64(seed),
            history: StreamHistory::default(),
            contents: Vec::new(),
            token: String::new(),
            trim_point: 0,
            in_flight: Vec::new(),
            abandoned: Vec::new(),
            names: 0,
        };
        let clients = 1 + model.rng.below(8);
        while model.history.ops.len() < operations {
            if (model.in_flight.len() as u64) < clients && model.rng.one_in(3) {
                let call = model.call();
                let client = model.in_flight.len() as u64;
                let op = model.history.start(client, call);
                model.in_flight.push((op, None));
            }
            model.step();
        }
        while !model.in_flight.is_empty() {
            model.step();
        }
        model.history
    }

    fn name(&mut self) -> String {
        self.names += 1;
        format!("name {}", self.names)
    }

    fn call(&mut self) -> Call {
        let tail = self.contents.len() as u64;
        match self.rng.below(4) {
            0 => Call::CheckTail,
            // Start near the tail, or the amount read would grow quadratically with the history.
            1 => Call::Read { from: (tail + 2).saturating_sub(self.rng.below(200)) },
            _ => Call::Append(self.append(tail)),
        }
    }

    fn append(&mut self, tail: u64) -> Append {
        let mut append = Append::default();
        for _ in 0..=self.rng.below(4) {
            append.bodies.push(BodyHash::of(self.name().as_bytes()));
        }
        if self.rng.one_in(3) {
            append.match_seq_num = Some(tail + self.rng.below(3).saturating_sub(1));
        }
        if self.rng.one_in(3) {
            append.fencing_token = Some(if self.rng.one_in(4) { "stale".to_owned() } else { self.token.clone() });
        }
        if self.rng.one_in(6) {
            let token = if self.rng.one_in(4) { String::new() } else { self.name() };
            append.bodies = vec![BodyHash::of(token.as_bytes())];
            append.sets_fencing_token = Some(token);
        } else if self.rng.one_in(20) {
            append.trims_to = Some(tail.saturating_sub(self.rng.below(9)) + self.rng.below(4));
        }
        append
    }

    fn step(&mut self) {
        if self.rng.one_in(9) && !self.abandoned.is_empty() {
            let index = usize::try_from(self.rng.below(self.abandoned.len() as u64)).expect("an index");
            let op = self.abandoned.swap_remove(index);
            drop(self.effect(op));
        }
        if self.in_flight.is_empty() {
            return;
        }
        let index = usize::try_from(self.rng.below(self.in_flight.len() as u64)).expect("an index");
        let (op, outcome) = self.in_flight[index].clone();
        let is_append = matches!(self.history.op(op).call, Call::Append(_));
        let gives_up = self.rng.one_in(8);
        match outcome {
            None if gives_up && is_append && self.rng.one_in(4) => {
                self.history.finish(op, Outcome::Rejected(Rejection::Other("busy".to_owned())));
            }
            None if gives_up => {
                self.give_up(op, is_append);
                if is_append {
                    self.abandoned.push(op);
                }
            }
            None => {
                self.in_flight[index].1 = Some(self.effect(op));
                return;
            }
            Some(_) if gives_up => self.give_up(op, is_append),
            Some(mut outcome) => {
                if let Outcome::Appended(ack) = &mut outcome
                    && self.rng.one_in(2)
                {
                    ack.tail = Some(self.contents.len() as u64);
                }
                self.history.finish(op, outcome);
            }
        }
        self.in_flight.swap_remove(index);
    }

    fn give_up(&mut self, op: OpId, is_append: bool) {
        if self.rng.one_in(2) {
            self.history.finish(op, if is_append { Outcome::Unknown } else { Outcome::Failed });
        }
    }

    /// Applies an operation to the model.
    fn effect(&mut self, op: OpId) -> Outcome {
        let tail = self.contents.len() as u64;
        match self.history.op(op).call.clone() {
            Call::CheckTail => Outcome::Tail(tail),
            Call::Read { from } => {
                let trimmed = if self.rng.one_in(2) { self.trim_point } else { 0 };
                let first = from.max(trimmed).min(tail);
                let is_limited = self.rng.one_in(4);
                let end = if is_limited { (first + self.rng.below(5)).min(tail) } else { tail };
                let seen = |seq_num: u64| {
                    let (body, timestamp) = self.contents[usize::try_from(seq_num).expect("an index")];
                    ObservedRecord { seq_num, timestamp, body }
                };
                let records = (first..end).map(seen).collect();
                Outcome::Read(ReadResult { records, tail: (!is_limited).then_some(tail) })
            }
            Call::Append(append) => self.admit(append, tail),
        }
    }

    fn admit(&mut self, append: Append, tail: u64) -> Outcome {
        if append.fencing_token.is_some_and(|expected| expected != self.token) {
            return Outcome::Rejected(Rejection::FencingTokenMismatch { actual: self.token.clone() });
        }
        if append.match_seq_num.is_some_and(|expected| expected != tail) {
            return Outcome::Rejected(Rejection::SeqNumMismatch { actual: tail });
        }
        for body in append.bodies {
            let before = self.contents.last().map_or(0, |(_, timestamp)| *timestamp);
            self.contents.push((body, before + self.rng.below(3)));
        }
        let end = self.contents.len() as u64;
        self.token = append.sets_fencing_token.unwrap_or_else(|| self.token.clone());
        self.trim_point = self.trim_point.max(append.trims_to.unwrap_or(0).min(end));
        Outcome::Appended(Ack { start: tail, end, tail: None })
    }
}

#[test]
fn linearizable_histories_are_accepted() {
    let mut total = HistorySummary::default();
    for seed in 0..4000 {
        let history = Model::run(seed, 20 + usize::try_from(seed % 200).expect("small"));
        match check(&history) {
            Ok(summary) => total += summary,
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }
    assert!(
        total.unknown_found > 1000 && total.unknown_unseen > 1000,
        "the histories must contain enough indefinite appends: {total:?}"
    );
}

#[test]
fn injected_anomalies_are_detected() {
    let anomalies: [(&str, InjectAnomaly); 7] = [
        ("an acknowledged append is dropped", drop_an_append),
        ("two records are swapped", swap_two),
        ("a record is duplicated", double_a_record),
        ("a tail is too high", raise_a_tail),
        ("a tail is too low", lower_a_tail),
        ("a body is changed", change_a_body),
        ("a rejected append is read", reject_a_read_append),
    ];
    for (description, inject) in anomalies {
        let mut injected = 0;
        for seed in 0..1500 {
            let mut history = Model::run(seed, 60);
            let mut rng = SplitMix64(seed ^ 0xabcd);
            if inject(&mut history, &mut rng).is_some() {
                injected += 1;
                let verdict = check(&history);
                assert!(verdict.is_err(), "seed {seed}: anomaly not detected: {description}");
            }
        }
        assert!(injected > 200, "{description}: could be injected into only {injected} histories");
    }
}

/// Injects one anomaly into a history. Returns `None` if the history has no suitable operation.
type InjectAnomaly = fn(&mut StreamHistory, &mut SplitMix64) -> Option<()>;

fn acked(history: &StreamHistory) -> Vec<(OpId, Ack)> {
    history.ops.iter().filter_map(|op| Some((op.id, op.ack()?))).collect()
}

/// Returns the non-empty reads and their IDs.
fn reads(history: &StreamHistory) -> Vec<(OpId, ReadResult)> {
    let result = |op: &Op| match op.outcome() {
        Some(Outcome::Read(result)) if !result.records.is_empty() => Some((op.id, result.clone())),
        _ => None,
    };
    history.ops.iter().filter_map(result).collect()
}

fn set_read_result(history: &mut StreamHistory, op: OpId, result: ReadResult) {
    history.ops[op.index()].finished.as_mut().expect("the read has finished").1 = Outcome::Read(result);
}

/// Picks an acknowledged append and a read that started after the ack and returned the whole batch.
fn read_of_acked(history: &StreamHistory, rng: &mut SplitMix64) -> Option<(OpId, ReadResult, OpId, Ack)> {
    let acked = acked(history);
    let mut found = Vec::new();
    for (read, result) in reads(history) {
        let first = result.records.first()?.seq_num;
        let last = result.records.last()?.seq_num;
        for (append, ack) in &acked {
            let is_before = history.op(*append).ended() < history.op(read).started;
            if is_before && first <= ack.start && ack.end <= last + 1 && result.tail.is_some() {
                found.push((read, result.clone(), *append, *ack));
            }
        }
    }
    rng.pick(&found).cloned()
}

fn drop_an_append(history: &mut StreamHistory, rng: &mut SplitMix64) -> Option<()> {
    let (read, mut result, _, ack) = read_of_acked(history, rng)?;
    let count = ack.end - ack.start;
    result.records.retain(|record| record.seq_num < ack.start || record.seq_num >= ack.end);
    for record in result.records.iter_mut().filter(|record| record.seq_num >= ack.end) {
        record.seq_num -= count;
    }
    result.tail = result.tail.map(|tail| tail - count);
    set_read_result(history, read, result);
    Some(())
}

fn swap_two(history: &mut StreamHistory, rng: &mut SplitMix64) -> Option<()> {
    let (read, mut result, _, ack) = read_of_acked(history, rng)?;
    let other = result.records.iter().position(|record| record.seq_num < ack.start)?;
    let mine = result.records.iter().position(|record| record.seq_num == ack.start)?;
    let a = result.records[other].body;
    let b = result.records[mine].body;
    if a == b {
        return None;
    }
    result.records[other].body = b;
    result.records[mine].body = a;
    set_read_result(history, read, result);
    Some(())
}

fn double_a_record(history: &mut StreamHistory, rng: &mut SplitMix64) -> Option<()> {
    let (read, mut result, append, _) = read_of_acked(history, rng)?;
    let Call::Append(append) = &history.op(append).call else { return None };
    if append.sets_fencing_token.is_some() {
        return None;
    }
    let seq_num = result.records.last()?.seq_num + 1;
    let timestamp = result.records.last()?.timestamp;
    result.records.push(ObservedRecord { seq_num, timestamp, body: append.bodies[0] });
    result.tail = result.tail.map(|tail| tail + 1);
    set_read_result(history, read, result);
    Some(())
}

fn tails(history: &StreamHistory) -> Vec<OpId> {
    history.ops.iter().filter(|op| matches!(op.outcome(), Some(Outcome::Tail(_)))).map(|op| op.id).collect()
}

fn raise_a_tail(history: &mut StreamHistory, rng: &mut SplitMix64) -> Option<()> {
    let op = *rng.pick(&tails(history))?;
    let ended = history.op(op).ended();
    let sent: u64 =
        history.ops.iter().filter(|o| o.started < ended).filter_map(Op::possible_append).map(Append::len).sum();
    history.ops[op.index()].finished = Some((ended, Outcome::Tail(sent + 1)));
    Some(())
}

fn lower_a_tail(history: &mut StreamHistory, rng: &mut SplitMix64) -> Option<()> {
    let op = *rng.pick(&tails(history))?;
    let Op { started, .. } = *history.op(op);
    let acked = acked(history).into_iter().filter(|(append, _)| history.op(*append).ended() < started);
    let known = acked.map(|(_, ack)| ack.end).max()?;
    history.ops[op.index()].finished = Some((history.op(op).ended(), Outcome::Tail(known - 1)));
    Some(())
}

fn change_a_body(history: &mut StreamHistory, rng: &mut SplitMix64) -> Option<()> {
    let (read, mut result) = rng.pick(&reads(history))?.clone();
    let index = usize::try_from(rng.below(result.records.len() as u64)).expect("an index");
    result.records[index].body = BodyHash(rng.next());
    set_read_result(history, read, result);
    Some(())
}

fn reject_a_read_append(history: &mut StreamHistory, rng: &mut SplitMix64) -> Option<()> {
    let (_, _, append, _) = read_of_acked(history, rng)?;
    let Call::Append(Append { sets_fencing_token: None, .. }) = history.op(append).call else { return None };
    let ended = history.op(append).ended();
    history.ops[append.index()].finished = Some((ended, Outcome::Rejected(Rejection::Other("busy".to_owned()))));
    Some(())
}

/// A benchmark: `cargo test --release -p millrace-history -- --ignored --nocapture millions`.
#[test]
#[ignore = "manual: prints how long a million operations take"]
fn millions_of_operations_are_checked_in_seconds() {
    for operations in [250_000, 500_000, 1_000_000, 2_000_000] {
        let history = Model::run(1, operations);
        let started = std::time::Instant::now();
        let summary = check(&history).expect("good");
        println!("{operations} operations, {} records read: {:?}", summary.records_read, started.elapsed());
    }
}

/// Exports histories, some of them slightly invalid, for cross-checking with S2's checker. Each file name contains this
/// checker's verdict. The histories use only features that both checkers support.
///
/// Run `MILLRACE_JSONL=dir cargo test -p millrace-history -- --ignored second_opinion`.
#[test]
#[ignore = "manual: writes files for s2-porcupine"]
fn histories_for_a_second_opinion() {
    let folder = std::path::PathBuf::from(std::env::var("MILLRACE_JSONL").expect("the directory to write to"));
    for seed in 0..600 {
        let mut history = Model::run(seed, 40);
        history.ops.iter_mut().for_each(restrict_to_shared_features);
        if seed % 8 != 0 {
            perturb_an_outcome(&mut history, &mut SplitMix64(seed));
        }
        let verdict = if check(&history).is_ok() { "good" } else { "bad" };
        let mut out = Vec::new();
        write_jsonl(&history, &mut out).expect("memory");
        std::fs::write(folder.join(format!("{verdict}-{seed}.jsonl")), out).expect("a writable file");
    }
}

fn restrict_to_shared_features(op: &mut Op) {
    if let Call::Append(append) = &mut op.call {
        append.trims_to = None;
        append.fencing_token = append.fencing_token.take().filter(|token| !token.is_empty());
    }
    let Some((_, outcome)) = &mut op.finished else { return };
    match outcome {
        Outcome::Appended(ack) => ack.tail = None,
        Outcome::Rejected(rejection) => *rejection = Rejection::Other("whatever".to_owned()),
        Outcome::Read(result) => {
            let is_whole = result.tail == Some(result.records.len() as u64);
            if !is_whole {
                *outcome = Outcome::Failed;
            }
        }
        Outcome::Unknown | Outcome::Tail(_) | Outcome::Failed => {}
    }
    if let (Call::Read { from }, Some((_, Outcome::Read(_)))) = (&mut op.call, &op.finished) {
        *from = 0;
    }
}

fn perturb_an_outcome(history: &mut StreamHistory, rng: &mut SplitMix64) {
    let index = usize::try_from(rng.below(history.ops.len() as u64)).expect("an index");
    let shifted = |n: u64, rng: &mut SplitMix64| if rng.one_in(2) { n + 1 } else { n.saturating_sub(1) };
    let finished = history.ops.iter_mut().skip(index).filter_map(|op| op.finished.as_mut());
    for (_, outcome) in finished {
        match outcome {
            Outcome::Tail(tail) => *tail = shifted(*tail, rng),
            Outcome::Appended(ack) => {
                let length = ack.end - ack.start;
                ack.start = shifted(ack.start, rng);
                ack.end = ack.start + length;
            }
            Outcome::Read(result) if result.records.len() > 1 => {
                result.records.pop();
                result.tail = result.tail.map(|tail| tail - 1);
            }
            Outcome::Read(_) | Outcome::Rejected(_) | Outcome::Unknown | Outcome::Failed => continue,
        }
        return;
    }
}
