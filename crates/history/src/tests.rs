//! Hand-written histories that satisfy and violate each rule.

use super::*;

/// Builder for a history. Each record is named by a letter, which is its body.
#[derive(Default)]
struct HistoryBuilder(StreamHistory);

fn body(name: char) -> BodyHash {
    BodyHash::of(name.to_string().as_bytes())
}

fn batch(bodies: &str) -> Append {
    Append::of(bodies.chars().map(body))
}

/// Returns the records that a read of `bodies` at `from` yields. Each timestamp is ten times the sequence number.
fn records(from: u64, bodies: &str) -> Vec<ObservedRecord> {
    let seen = |(seq_num, name)| ObservedRecord { seq_num, timestamp: seq_num * 10, body: body(name) };
    (from..).zip(bodies.chars()).map(seen).collect()
}

impl HistoryBuilder {
    fn begin(&mut self, append: Append) -> OpId {
        self.0.start(0, Call::Append(append))
    }

    fn begin_read(&mut self, from: u64) -> OpId {
        self.0.start(1, Call::Read { from })
    }

    fn begin_tail(&mut self) -> OpId {
        self.0.start(2, Call::CheckTail)
    }

    fn ack(&mut self, op: OpId, start: u64) {
        let Call::Append(append) = self.0.op(op).call() else { panic!("only appends are acknowledged") };
        let end = start + append.len();
        self.0.finish(op, Outcome::Appended(Ack { start, end, tail: None }));
    }

    fn reject(&mut self, op: OpId, rejection: Rejection) {
        self.0.finish(op, Outcome::Rejected(rejection));
    }

    fn mismatch(&mut self, op: OpId, actual: u64) {
        self.reject(op, Rejection::SeqNumMismatch { actual });
    }

    fn fenced(&mut self, op: OpId, actual: &str) {
        self.reject(op, Rejection::FencingTokenMismatch { actual: actual.to_owned() });
    }

    fn appended(&mut self, bodies: &str, start: u64) {
        let op = self.begin(batch(bodies));
        self.ack(op, start);
    }

    fn indefinite(&mut self, append: Append) {
        let op = self.begin(append);
        self.0.finish(op, Outcome::Unknown);
    }

    fn finish_read(&mut self, op: OpId, records: Vec<ObservedRecord>, tail: Option<u64>) {
        self.0.finish(op, Outcome::Read(ReadResult { records, tail }));
    }

    fn read(&mut self, from: u64, bodies: &str) {
        let op = self.begin_read(from);
        self.finish_read(op, records(from, bodies), Some(from + bodies.len() as u64));
    }

    fn tail(&mut self, tail: u64) {
        let op = self.begin_tail();
        self.0.finish(op, Outcome::Tail(tail));
    }
}

fn sets(token: &str, name: char) -> Append {
    Append { sets_fencing_token: Some(token.to_owned()), ..batch(&name.to_string()) }
}

fn with_token(token: &str, bodies: &str) -> Append {
    Append { fencing_token: Some(token.to_owned()), ..batch(bodies) }
}

fn at(seq_num: u64, bodies: &str) -> Append {
    Append { match_seq_num: Some(seq_num), ..batch(bodies) }
}

fn verdict(write: impl FnOnce(&mut HistoryBuilder)) -> Result<HistorySummary, Box<HistoryViolation>> {
    let mut builder = HistoryBuilder::default();
    write(&mut builder);
    check(&builder.0)
}

fn assert_valid(write: impl FnOnce(&mut HistoryBuilder)) -> HistorySummary {
    match verdict(write) {
        Ok(summary) => summary,
        Err(violation) => panic!("a valid history was rejected: {violation}"),
    }
}

/// Expects a violation of `rule` with exactly this many operations in the counterexample.
fn assert_violation(rule: HistoryRule, operations: usize, write: impl FnOnce(&mut HistoryBuilder)) {
    match verdict(write) {
        Ok(summary) => panic!("a history that violates {} was accepted: {summary:?}", rule.name()),
        Err(violation) => {
            assert_eq!(violation.rule, rule, "{violation}");
            assert_eq!(violation.operations.len(), operations, "{violation}");
        }
    }
}

#[test]
fn empty_history_is_valid() {
    assert_eq!(assert_valid(|_| ()), HistorySummary::default());
    assert_valid(|h| {
        h.tail(0);
        h.read(0, "");
    });
}

#[test]
fn sequential_appends_reads_and_tails_are_valid() {
    let summary = assert_valid(|h| {
        h.appended("ab", 0);
        h.tail(2);
        h.appended("c", 2);
        h.read(0, "abc");
        h.read(1, "bc");
        h.read(3, "");
    });
    assert_eq!((summary.operations, summary.records, summary.records_read), (6, 3, 5));
}

#[test]
fn ack_covers_exactly_the_sent_records() {
    assert_violation(HistoryRule::AckMatchesBatch, 1, |h| {
        let op = h.begin(batch("ab"));
        h.0.finish(op, Outcome::Appended(Ack { start: 0, end: 1, tail: None }));
    });
    assert_violation(HistoryRule::AckMatchesBatch, 1, |h| {
        let op = h.begin(batch("ab"));
        h.0.finish(op, Outcome::Appended(Ack { start: 0, end: 2, tail: Some(1) }));
    });
}

#[test]
fn a_sequence_number_is_acknowledged_once() {
    assert_violation(HistoryRule::Disjoint, 2, |h| {
        h.appended("ab", 0);
        h.appended("c", 1);
    });
}

#[test]
fn all_readers_see_the_same_records() {
    assert_violation(HistoryRule::SameContent, 2, |h| {
        h.appended("a", 0);
        let op = h.begin_read(0);
        h.finish_read(op, vec![ObservedRecord { seq_num: 0, timestamp: 1, body: body('a') }], None);
        h.read(0, "a");
    });
    // b is indefinite, and a reader saw it where another append was acknowledged.
    assert_violation(HistoryRule::SameContent, 3, |h| {
        h.indefinite(batch("b"));
        h.appended("a", 0);
        h.read(0, "b");
    });
}

#[test]
fn reads_return_no_phantom_records() {
    assert_violation(HistoryRule::NoPhantom, 1, |h| {
        h.appended("a", 0);
        h.read(0, "x");
    });
    assert_violation(HistoryRule::NoPhantom, 1, |h| h.read(7, "x"));
    assert_violation(HistoryRule::NoPhantom, 2, |h| {
        h.read(0, "a");
        h.indefinite(batch("a"));
    });
}

#[test]
fn a_record_appears_once() {
    assert_violation(HistoryRule::NoDuplicates, 2, |h| {
        h.indefinite(batch("xx"));
        h.appended("a", 0);
        h.read(0, "aa");
    });
    // Appended twice and acknowledged once: the duplicate is a better explanation than the excess length.
    assert_violation(HistoryRule::NoDuplicates, 2, |h| {
        h.appended("a", 1);
        h.appended("b", 2);
        h.read(0, "aab");
    });
    assert_violation(HistoryRule::NoDuplicates, 3, |h| {
        h.indefinite(batch("pq"));
        h.indefinite(batch("a"));
        h.read(0, "a");
        h.read(1, "a");
    });
}

#[test]
fn a_batch_is_whole_or_absent() {
    assert_violation(HistoryRule::Atomic, 2, |h| {
        let op = h.begin(batch("ab"));
        h.tail(1);
        h.ack(op, 0);
    });
    assert_violation(HistoryRule::Atomic, 2, |h| {
        h.indefinite(batch("ab"));
        h.read(0, "b");
    });
    assert_violation(HistoryRule::Atomic, 2, |h| {
        h.indefinite(batch("ab"));
        h.read(0, "a");
    });
    assert_valid(|h| {
        h.indefinite(batch("ab"));
        h.read(0, "");
        h.read(0, "ab");
    });
}

#[test]
fn rejected_append_is_never_read() {
    assert_violation(HistoryRule::RejectedIsAbsent, 2, |h| {
        let op = h.begin(batch("a"));
        h.reject(op, Rejection::Other("429".to_owned()));
        h.indefinite(batch("b"));
        h.read(0, "a");
    });
}

#[test]
fn an_unknown_append_may_come_late_or_never() {
    let summary = assert_valid(|h| {
        h.indefinite(batch("a"));
        h.tail(0);
        h.appended("b", 0);
        h.tail(2);
        h.read(0, "ba");
        h.indefinite(batch("c"));
        h.tail(2);
    });
    assert_eq!((summary.unknown_found, summary.unknown_unseen), (1, 1));
}

#[test]
fn appends_keep_their_real_time_order() {
    assert_violation(HistoryRule::RealTimeOrder, 2, |h| {
        h.indefinite(batch("x"));
        h.appended("a", 1);
        h.appended("b", 0);
    });
    assert_valid(|h| {
        let a = h.begin(batch("a"));
        let b = h.begin(batch("b"));
        h.ack(a, 1);
        h.ack(b, 0);
    });
}

#[test]
fn tail_is_not_below_a_known_length() {
    assert_violation(HistoryRule::TailNotBelow, 2, |h| {
        h.appended("a", 0);
        h.tail(0);
    });
    assert_violation(HistoryRule::TailNotBelow, 2, |h| {
        h.appended("a", 0);
        h.read(0, "");
    });
    assert_violation(HistoryRule::TailNotBelow, 1, |h| {
        h.appended("a", 0);
        let op = h.begin_read(0);
        h.finish_read(op, records(0, "a"), Some(0));
    });
    // Tails must not decrease over time, even if the append is indefinite.
    assert_violation(HistoryRule::TailNotBelow, 2, |h| {
        h.indefinite(batch("a"));
        h.tail(1);
        h.tail(0);
    });
    // One record of the batch was read, so the whole batch exists.
    assert_violation(HistoryRule::TailNotBelow, 2, |h| {
        h.indefinite(batch("ab"));
        let op = h.begin_read(0);
        h.finish_read(op, records(0, "a"), None);
        h.tail(0);
    });
    assert_valid(|h| {
        let early = h.begin_tail();
        h.appended("a", 0);
        h.0.finish(early, Outcome::Tail(0));
    });
}

#[test]
fn tail_is_not_above_the_records_sent() {
    assert_violation(HistoryRule::TailNotAbove, 1, |h| {
        h.appended("a", 0);
        h.tail(2);
    });
    assert_violation(HistoryRule::TailNotAbove, 2, |h| {
        h.appended("a", 0);
        h.tail(2);
        h.appended("b", 1);
    });
    assert_violation(HistoryRule::TailNotAbove, 1, |h| {
        h.appended("a", 0);
        h.tail(2);
        h.indefinite(batch("b"));
    });
    // A record existed before a started, so a cannot be first.
    assert_violation(HistoryRule::TailNotAbove, 2, |h| {
        h.indefinite(batch("x"));
        h.tail(1);
        h.appended("a", 0);
    });
    assert_valid(|h| {
        let b = h.begin(batch("b"));
        h.tail(1);
        h.ack(b, 0);
    });
    // A gap of one record, but the only candidate batch has two records or requires another position.
    assert_violation(HistoryRule::TailNotAbove, 1, |h| {
        h.indefinite(batch("bc"));
        h.appended("a", 0);
        h.tail(2);
    });
    assert_violation(HistoryRule::TailNotAbove, 1, |h| {
        h.indefinite(at(0, "b"));
        h.appended("a", 0);
        h.tail(2);
    });
    // A gap that no append can have filled.
    assert_violation(HistoryRule::TailNotAbove, 1, |h| {
        h.appended("a", 1);
        h.indefinite(batch("b"));
    });
}

#[test]
fn a_read_skips_only_what_was_trimmed() {
    assert_violation(HistoryRule::ReadWithoutGaps, 1, |h| {
        h.appended("abc", 0);
        let op = h.begin_read(0);
        h.finish_read(op, records(1, "bc"), Some(3));
    });
    assert_violation(HistoryRule::ReadWithoutGaps, 1, |h| {
        h.appended("abc", 0);
        let op = h.begin_read(1);
        h.finish_read(op, records(0, "abc"), Some(3));
    });
    assert_violation(HistoryRule::ReadWithoutGaps, 1, |h| {
        h.appended("abc", 0);
        let op = h.begin_read(0);
        h.finish_read(op, vec![], Some(3));
    });
    let trimmed = |h: &mut HistoryBuilder, to| {
        h.appended("abc", 0);
        let op = h.begin(Append { trims_to: Some(to), ..batch("t") });
        h.ack(op, 3);
    };
    assert_valid(|h| {
        trimmed(h, 2);
        let op = h.begin_read(0);
        h.finish_read(op, records(2, "ct"), Some(4));
        h.read(0, "abct");
    });
    assert_violation(HistoryRule::ReadWithoutGaps, 1, |h| {
        trimmed(h, 2);
        let op = h.begin_read(0);
        h.finish_read(op, records(3, "t"), Some(4));
    });
    // A trim point beyond the command's own record is clamped.
    assert_valid(|h| {
        trimmed(h, 100);
        h.appended("d", 4);
        let op = h.begin_read(0);
        h.finish_read(op, records(4, "d"), Some(5));
    });
    assert_violation(HistoryRule::ReadWithoutGaps, 1, |h| {
        trimmed(h, 100);
        h.appended("de", 4);
        let op = h.begin_read(0);
        h.finish_read(op, records(5, "e"), Some(6));
    });
}

#[test]
fn timestamps_do_not_decrease() {
    assert_violation(HistoryRule::TimestampsNeverDecrease, 2, |h| {
        h.appended("ab", 0);
        let op = h.begin_read(0);
        h.finish_read(op, vec![ObservedRecord { seq_num: 0, timestamp: 5, body: body('a') }], None);
        let op = h.begin_read(1);
        h.finish_read(op, vec![ObservedRecord { seq_num: 1, timestamp: 4, body: body('b') }], None);
    });
}

#[test]
fn batch_starts_at_its_match_seq_num() {
    assert_valid(|h| {
        let op = h.begin(at(0, "a"));
        h.ack(op, 0);
    });
    assert_violation(HistoryRule::MatchSeqNumHolds, 1, |h| {
        h.appended("a", 0);
        let op = h.begin(at(0, "b"));
        h.ack(op, 1);
    });
    assert_violation(HistoryRule::MatchSeqNumHolds, 2, |h| {
        h.appended("a", 0);
        h.indefinite(at(0, "b"));
        h.read(0, "ab");
    });
}

#[test]
fn fenced_append_requires_the_active_token() {
    let fence = |h: &mut HistoryBuilder, token, name, start| {
        let op = h.begin(sets(token, name));
        h.ack(op, start);
    };
    assert_valid(|h| {
        let op = h.begin(with_token("", "a"));
        h.ack(op, 0);
        fence(h, "one", 'f', 1);
        let op = h.begin(with_token("one", "b"));
        h.ack(op, 2);
        h.appended("c", 3);
    });
    assert_violation(HistoryRule::FencingHolds, 2, |h| {
        fence(h, "one", 'f', 0);
        fence(h, "two", 'g', 1);
        let op = h.begin(with_token("one", "b"));
        h.ack(op, 2);
    });
    assert_violation(HistoryRule::FencingHolds, 1, |h| {
        let op = h.begin(with_token("one", "a"));
        h.ack(op, 0);
    });
    assert_violation(HistoryRule::FencingHolds, 2, |h| {
        fence(h, "one", 'f', 0);
        h.indefinite(with_token("two", "a"));
        h.read(0, "fa");
    });
    // The second command may or may not be in the gap, so either token may be active.
    assert_valid(|h| {
        fence(h, "one", 'f', 0);
        h.indefinite(sets("two", 'g'));
        let op = h.begin(with_token("two", "b"));
        h.ack(op, 2);
    });
    // Here there is no gap for the second command.
    assert_violation(HistoryRule::FencingHolds, 2, |h| {
        fence(h, "one", 'f', 0);
        h.indefinite(sets("two", 'g'));
        let op = h.begin(with_token("two", "b"));
        h.ack(op, 1);
    });
}

#[test]
fn seq_num_mismatch_reports_a_real_tail() {
    assert_valid(|h| {
        h.appended("a", 0);
        let op = h.begin(at(0, "b"));
        h.mismatch(op, 1);
    });
    assert_valid(|h| {
        let op = h.begin(at(0, "b"));
        h.appended("a", 0);
        h.mismatch(op, 1);
    });
    for (expected, actual) in [(1, 1), (0, 0), (1, 0), (0, 2)] {
        let operations = if (expected, actual) == (1, 0) { 2 } else { 1 };
        assert_violation(HistoryRule::RejectionIsJustified, operations, |h| {
            h.appended("a", 0);
            let op = h.begin(at(expected, "bc"));
            h.mismatch(op, actual);
        });
    }
    assert_violation(HistoryRule::RejectionIsJustified, 1, |h| {
        h.appended("a", 0);
        let op = h.begin(batch("b"));
        h.mismatch(op, 1);
    });
    // The tail reported by a rejection constrains all later operations.
    assert_violation(HistoryRule::TailNotBelow, 2, |h| {
        h.indefinite(batch("a"));
        let op = h.begin(at(0, "b"));
        h.mismatch(op, 1);
        h.tail(0);
    });
}

#[test]
fn token_mismatch_reports_a_real_token() {
    let fenced_by = |h: &mut HistoryBuilder, token, name, start| {
        let op = h.begin(sets(token, name));
        h.ack(op, start);
    };
    assert_valid(|h| {
        let op = h.begin(with_token("one", "a"));
        h.fenced(op, "");
        let op = h.begin(with_token("one", "b"));
        fenced_by(h, "two", 'f', 0);
        fenced_by(h, "three", 'g', 1);
        h.fenced(op, "two");
    });
    // A token that was replaced before the append began.
    assert_violation(HistoryRule::RejectionIsJustified, 2, |h| {
        fenced_by(h, "two", 'f', 0);
        fenced_by(h, "three", 'g', 1);
        let op = h.begin(with_token("one", "a"));
        h.fenced(op, "two");
    });
    // A token that was set only later.
    assert_violation(HistoryRule::RejectionIsJustified, 1, |h| {
        let op = h.begin(with_token("one", "a"));
        h.fenced(op, "two");
        fenced_by(h, "two", 'f', 0);
    });
    assert_violation(HistoryRule::RejectionIsJustified, 1, |h| {
        let op = h.begin(with_token("one", "a"));
        h.fenced(op, "one");
    });
    // The token reported by a rejection constrains all later operations.
    assert_violation(HistoryRule::TailNotBelow, 2, |h| {
        let fence = h.begin(sets("two", 'f'));
        let op = h.begin(with_token("one", "a"));
        h.fenced(op, "two");
        h.tail(0);
        h.ack(fence, 0);
    });
    assert_valid(|h| {
        h.indefinite(sets("two", 'f'));
        let op = h.begin(with_token("one", "a"));
        h.fenced(op, "two");
    });
}

#[test]
fn commands_with_equal_bodies_are_not_phantoms() {
    assert_valid(|h| {
        h.indefinite(sets("", 'f'));
        h.indefinite(sets("", 'f'));
        h.read(0, "f");
        h.read(0, "ff");
    });
    assert_violation(HistoryRule::RejectedIsAbsent, 3, |h| {
        for _ in 0..2 {
            let op = h.begin(sets("", 'f'));
            h.reject(op, Rejection::Other("429".to_owned()));
        }
        h.indefinite(batch("a"));
        h.read(0, "f");
    });
}

#[test]
fn a_violation_prints_as_a_report() {
    let violation = verdict(|h| {
        h.appended("ab", 0);
        h.tail(0);
    })
    .expect_err("bad");
    let expected = format!(
        "tail-not-below: a tail of 0 was reported, but 2 was already known\n  \
         op 0 of client 0, [0, 1]: append of 2 ({} {}) -> acknowledged at 0..2\n  \
         op 1 of client 2, [2, 3]: check-tail -> tail 0",
        body('a'),
        body('b')
    );
    assert_eq!(violation.to_string(), expected);
}

#[test]
fn export_matches_the_s2_checker_format() {
    let mut h = HistoryBuilder::default();
    let fence = h.begin(Append { match_seq_num: Some(0), ..sets("t", 'f') });
    h.ack(fence, 0);
    h.indefinite(with_token("t", "ab"));
    h.tail(1);
    h.read(0, "fab");
    h.read(1, "ab");
    let op = h.begin(at(0, "c"));
    h.mismatch(op, 3);
    let mut out = Vec::new();
    write_jsonl(&h.0, &mut out).expect("memory");
    let [f, a, b, c] = ['f', 'a', 'b', 'c'].map(|name| body(name).0);
    let hash = "fab".chars().fold(0, |hash, name| chain(hash, body(name)));
    let expected = format!(
        r#"{{"event":{{"Start":{{"Append":{{"num_records":1,"record_hashes":[{f}],"set_fencing_token":"t","fencing_token":null,"match_seq_num":0}}}}}},"client_id":0,"op_id":0}}
{{"event":{{"Finish":{{"AppendSuccess":{{"tail":1}}}}}},"client_id":0,"op_id":0}}
{{"event":{{"Start":{{"Append":{{"num_records":2,"record_hashes":[{a},{b}],"set_fencing_token":null,"fencing_token":"t","match_seq_num":null}}}}}},"client_id":0,"op_id":1}}
{{"event":{{"Start":"CheckTail"}},"client_id":1,"op_id":2}}
{{"event":{{"Finish":{{"CheckTailSuccess":{{"tail":1}}}}}},"client_id":1,"op_id":2}}
{{"event":{{"Start":"Read"}},"client_id":2,"op_id":3}}
{{"event":{{"Finish":{{"ReadSuccess":{{"tail":3,"stream_hash":{hash}}}}}}},"client_id":2,"op_id":3}}
{{"event":{{"Start":{{"Append":{{"num_records":1,"record_hashes":[{c}],"set_fencing_token":null,"fencing_token":null,"match_seq_num":0}}}}}},"client_id":3,"op_id":5}}
{{"event":{{"Finish":"AppendDefiniteFailure"}},"client_id":3,"op_id":5}}
{{"event":{{"Finish":"AppendIndefiniteFailure"}},"client_id":0,"op_id":1}}
"#
    );
    assert_eq!(String::from_utf8(out).expect("text"), expected);
}

#[test]
fn chain_hash_matches_s2_test_vectors() {
    // The vectors that S2 publishes with its checker.
    let mut hash = 0;
    let links = [("foo", 0x4d2b_003e_e417_c3a5), ("bar", 0x132e_5d5d_d793_6edd), ("baz", 0x732e_e99a_bc50_02ff)];
    for (text, expected) in links {
        hash = chain(hash, BodyHash::of(text.as_bytes()));
        assert_eq!(hash, expected, "{text}");
    }
}
