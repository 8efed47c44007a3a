//! What all nodes of a cluster have counted. Each counts what clients ask of it, so whoever is asked for metrics asks the other nodes, too, and
//! adds up. They answer for themselves alone: no question goes round.
//!
//! Promise: a node that does not answer is left out, and nobody waits for it for longer than [`WAIT_MAX`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use api::status::ErrorBody;
use api::{ApiError, Code};
use bytes::Bytes;
use engine::wire::Parcel;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::file::{parse, write_line};
use super::keeper::Asker;
use super::query::{POINTS_MAX, Question, Series, too_long};
use crate::peers::Peers;
use crate::peers::channel::Channel;
use crate::peers::frame;
use crate::peers::handshake::{Hello, Welcome, hear, say};
use crate::peers::membership::{Member, NodeId};

/// A front's way to ask all nodes. Where there is but one it is an [`Asker`].
pub(crate) struct NodesAsker {
    here: Asker,
    others: Option<Others>,
}

struct Others {
    peers: Peers,
    /// Answers are large at times, so only some questions are open at once.
    turns: Semaphore,
    /// Nodes that have not answered in time, until they are asked again.
    silent: RefCell<BTreeMap<NodeId, Instant>>,
    /// When the log has last said that somebody is missing.
    told: Cell<Option<Instant>>,
}

/// What became of a question: nothing yet, or an error.
type Missing = BTreeMap<NodeId, Option<io::Error>>;

impl NodesAsker {
    /// Asks `here`, and the other nodes where there are `peers`.
    #[must_use]
    pub(crate) fn new(here: Asker, peers: Option<Peers>) -> Self {
        let others = |peers| Others {
            peers,
            turns: Semaphore::new(QUESTIONS_MAX),
            silent: RefCell::default(),
            told: Cell::default(),
        };
        Self { here, others: peers.map(others) }
    }

    /// Asks this node alone.
    #[must_use]
    pub(crate) const fn here(&self) -> &Asker {
        &self.here
    }

    /// What was counted.
    ///
    /// # Errors
    /// As [`Asker::ask`] says of this node. Others that cannot answer are left out.
    pub(crate) async fn ask(&self, question: Question) -> Result<Series, ApiError> {
        let Some(others) = &self.others else { return self.here.ask(question).await };
        let _turn = others.turns.acquire().await;
        let (mut parts, mut missing) = others.ask(&question);
        let mut series = self.here.ask(question.clone()).await?;
        // They have as much to look through as this node had.
        let until = Instant::now() + WAIT_MAX;
        while let Ok(Some(answered)) = timeout_at(until, parts.join_next()).await {
            match answered {
                Ok((node, Ok(part))) => {
                    add(&mut series, &question, &part).await?;
                    missing.remove(&node);
                }
                Ok((node, Err(error))) => drop(missing.insert(node, Some(error))),
                Err(panicked) => tracing::error!("a question to another node has failed: {panicked}"),
            }
        }
        others.miss(missing);
        Ok(series)
    }
}

impl Others {
    /// Asks all at once; gives back who they are as well. Questions end when their set is dropped.
    fn ask(&self, question: &Question) -> (JoinSet<(NodeId, io::Result<Bytes>)>, Missing) {
        let Peers { me, membership, change, .. } = &self.peers;
        let now = Instant::now();
        self.silent.borrow_mut().retain(|_, until| *until > now);
        let (mut parts, mut missing) = (JoinSet::new(), Missing::new());
        for node in &membership.nodes {
            let is_there = change.filter().is_member(node.id.into()) && !self.silent.borrow().contains_key(&node.id);
            if node.id.0 != me.0 && is_there {
                missing.insert(node.id, None);
                let (peers, node, question) = (self.peers.clone(), node.clone(), question.clone());
                parts.spawn_local(async move { (node.id, part_of(&peers, &node, &question).await) });
            }
        }
        (parts, missing)
    }

    /// Notes who was left out.
    fn miss(&self, missing: Missing) {
        let now = Instant::now();
        for (node, error) in missing {
            if error.is_none() {
                self.silent.borrow_mut().insert(node, now + SILENT_PAUSE);
            }
            if self.told.get().is_none_or(|told| now > told + TELL_PAUSE) {
                self.told.set(Some(now));
                let why = error.map_or_else(|| "it does not answer in time".to_owned(), |error| error.to_string());
                tracing::warn!(%node, "metric sets are without what another node has counted: {why}");
            }
        }
    }
}

/// What another node has counted, as lines.
async fn part_of(peers: &Peers, node: &Member, question: &Question) -> io::Result<Bytes> {
    let mut stream = peers.reach(node).await?;
    say(&mut stream, &Hello::Count).await?;
    say(&mut stream, question).await?;
    match hear(&mut stream).await? {
        Welcome::Done => {}
        Welcome::Refused { why } => return Err(io::Error::other(why)),
        Welcome::Node(_) | Welcome::Joined | Welcome::Linked { .. } | Welcome::Forgotten { .. } => {
            return Err(io::Error::other("it is confused"));
        }
    }
    frame::read(&mut stream, PART_BYTES_MAX).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Tells another node, which may know it, what this one has counted.
///
/// # Errors
/// When it asks for what this version does not know or cannot read, or is gone.
pub(crate) async fn tell(here: &Asker, stream: &mut Channel) -> io::Result<()> {
    let question: Question = hear(stream).await?;
    let head = match here.ask(question.clone()).await {
        Ok(series) => lines(&series, &question).await.into_bytes(),
        Err(ApiError { body: ErrorBody::Coded(Code::Invalid, _), .. }) => TOO_LONG.to_vec(),
        Err(error) => return Err(io::Error::other(format!("the meters do not answer: {:?}", error.body))),
    };
    frame::write(stream, &Parcel { head, payload: Vec::new() }).await?;
    stream.flush().await
}

/// The lines of [`super::file`], with the minute in which a point begins.
async fn lines(series: &Series, question: &Question) -> String {
    let mut lines = String::new();
    for (at, (key, value)) in series.numbers(question).enumerate() {
        write_line(&mut lines, &key, value);
        breathe(at).await;
    }
    lines
}

async fn add(series: &mut Series, question: &Question, part: &[u8]) -> Result<(), ApiError> {
    if part == TOO_LONG {
        return Err(too_long());
    }
    for (at, line) in part.split_inclusive(|byte| *byte == b'\n').enumerate() {
        if let Some((key, value)) = parse(line).filter(|(key, _)| question.minutes().contains(&key.0)) {
            series.add(question, &key, value)?;
        }
        breathe(at).await;
    }
    Ok(())
}

/// Lets the rest of the front go on now and then: a shard may be on the same thread.
async fn breathe(at: usize) {
    if at % LINES_AT_ONCE == LINES_AT_ONCE - 1 {
        tokio::task::yield_now().await;
    }
}

/// How much longer than this node another one may take.
const WAIT_MAX: Duration = Duration::from_millis(1500);
/// Who has not answered in time is left alone for so long: otherwise every question would wait for it.
const SILENT_PAUSE: Duration = Duration::from_secs(5);
/// Between two lines of the log about who is missing.
const TELL_PAUSE: Duration = Duration::from_secs(60);
/// Questions of a front that are open at other nodes; the next one waits until one of them is answered. An answer has 20 MB at most, mostly some KB.
const QUESTIONS_MAX: usize = 2;
/// What a node says whose part alone has too many points.
const TOO_LONG: &[u8] = b"too long\n";
/// Some 0.1 ms of work.
const LINES_AT_ONCE: usize = 1000;
/// No line is longer than 128 bytes.
const PART_BYTES_MAX: usize = POINTS_MAX * 128;

#[cfg(test)]
mod tests {
    use model::BasinName;

    use super::*;
    use crate::meters::Meter;
    use crate::meters::meter::{Key, Scope};
    use crate::meters::query::Wanted;

    fn question(scope: Option<Scope>, wanted: Wanted) -> Question {
        // From a minute after an hour has begun, for two hours.
        Question { scope, wanted, start_s: 3660, end_s: 10_860, step_s: 3600.try_into().expect("some") }
    }

    fn basin(name: &str) -> Scope {
        Scope::Basin(BasinName::try_from(name).expect("a name"))
    }

    fn series(question: &Question, numbers: &[(Key, u64)]) -> Series {
        let mut series = Series::default();
        numbers.iter().for_each(|(key, value)| series.add(question, key, *value).expect("few"));
        series
    }

    /// What all have together, whichever of them is asked.
    async fn together(question: &Question, nodes: &[&[(Key, u64)]]) -> Vec<Series> {
        let mut answers = Vec::new();
        for asked in 0..nodes.len() {
            let mut answer = series(question, nodes[asked]);
            for (_, other) in nodes.iter().enumerate().filter(|(at, _)| *at != asked) {
                let part = lines(&series(question, other), question).await;
                add(&mut answer, question, part.as_bytes()).await.expect("few");
            }
            answers.push(answer);
        }
        answers
    }

    #[tokio::test]
    async fn what_was_counted_adds_up_and_what_is_stored_counts_once() {
        let ours = basin("basin-one");
        let of = |minute, meter, n| ((minute, ours.clone(), meter), n);
        let question = question(Some(ours.clone()), Wanted::Meters(vec![Meter::READ_UNARY, Meter::STORED]));
        let nodes: [&[_]; 3] = [
            &[of(61, Meter::READ_UNARY, 1), of(130, Meter::READ_UNARY, 10), of(61, Meter::STORED, 500)],
            &[of(62, Meter::READ_UNARY, 100), of(61, Meter::STORED, 500), of(120, Meter::STORED, 700)],
            &[of(61, Meter::STORED, 499)],
        ];
        for answer in together(&question, &nodes).await {
            assert_eq!(answer.points(Meter::READ_UNARY), [(3600, 101), (7200, 10)]);
            assert_eq!(answer.points(Meter::STORED), [(3600, 500), (7200, 700)]);
        }
    }

    #[tokio::test]
    async fn active_basins_are_those_of_any_node() {
        let question = question(None, Wanted::Basins);
        let of = |name| ((70, basin(name), Meter::READ_BYTES), 5);
        let nodes: [&[_]; 3] = [&[of("basin-one"), of("basin-two")], &[], &[of("basin-two"), of("basin-three")]];
        for answer in together(&question, &nodes).await {
            let names: Vec<_> = answer.into_basins().iter().map(ToString::to_string).collect();
            assert_eq!(names, ["basin-one", "basin-three", "basin-two"]);
        }
    }

    #[tokio::test]
    async fn what_is_not_understood_counts_for_nothing_and_too_much_is_refused() {
        let question = question(Some(Scope::Account), Wanted::Meters(vec![Meter::READ_UNARY]));
        let mut answer = Series::default();
        let part = b"70\t-\tread-ops.unary\t18446744073709551615\t.\n70\t-\tread-ops.unary\t1\t.\n\
            4294967295\t-\tread-ops.unary\t1\t.\n70\t-\tof-later\t1\t.\n\xff\n70\t-\tread-ops.unary\t1";
        add(&mut answer, &question, part).await.expect("few");
        assert_eq!(answer.points(Meter::READ_UNARY), [(3600, u64::MAX)]);
        assert!(add(&mut answer, &question, TOO_LONG).await.is_err());
        assert!(
            serde_json::from_str::<Question>(r#"{"scope":"-","wanted":"Basins","start_s":0,"end_s":1,"step_s":0}"#)
                .is_err()
        );
    }
}
