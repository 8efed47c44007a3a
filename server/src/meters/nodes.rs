//! Cluster-wide usage queries (scatter-gather).
//!
//! Each node counts only its own clients' requests, so the node that receives a query forwards it to all other nodes
//! and merges their results. They respond with local data only, so queries never loop.
//!
//! A node that does not respond is omitted, and delays the query by at most [`WAIT_MAX`].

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

/// A worker's client for usage queries over all nodes. On a single node it only wraps the [`LocalUsageClient`].
pub(crate) struct NodesAsker {
    here: Asker,
    others: Option<Others>,
}

struct Others {
    peers: Peers,
    /// Limits concurrent queries, because results can be large.
    turns: Semaphore,
    /// Nodes that timed out, and the time until which they are skipped.
    silent: RefCell<BTreeMap<NodeId, Instant>>,
    /// Time of the last log line about a missing node.
    told: Cell<Option<Instant>>,
}

/// Nodes without a result: `None` if there was no response yet, otherwise the error.
type Missing = BTreeMap<NodeId, Option<io::Error>>;

impl NodesAsker {
    /// Creates a client that queries `local`, and the other nodes if there are `peers`.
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

    /// Returns the client for this node alone.
    #[must_use]
    pub(crate) const fn here(&self) -> &Asker {
        &self.here
    }

    /// Runs a usage query on all nodes and merges the results.
    ///
    /// # Errors
    /// The errors of [`LocalUsageClient::run_query`] on this node. Other nodes that fail are omitted.
    pub(crate) async fn ask(&self, question: Question) -> Result<Series, ApiError> {
        let Some(others) = &self.others else { return self.here.ask(question).await };
        let _turn = others.turns.acquire().await;
        let (mut parts, mut missing) = others.ask(&question);
        let mut series = self.here.ask(question.clone()).await?;
        // Start the timeout only now, because the other nodes have as much data to scan as this one.
        let until = Instant::now() + WAIT_MAX;
        while let Ok(Some(answered)) = timeout_at(until, parts.join_next()).await {
            match answered {
                Ok((node, Ok(part))) => {
                    add(&mut series, &question, &part).await?;
                    missing.remove(&node);
                }
                Ok((node, Err(error))) => drop(missing.insert(node, Some(error))),
                Err(panicked) => tracing::error!(error = %panicked, "usage query task for another node panicked"),
            }
        }
        others.miss(missing);
        Ok(series)
    }
}

impl Others {
    /// Sends the query to all other nodes concurrently. Returns the tasks and the queried nodes. Dropping the set
    /// cancels the tasks.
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

    /// Logs the omitted nodes, and backs off from those that timed out.
    fn miss(&self, missing: Missing) {
        let now = Instant::now();
        for (node, error) in missing {
            if error.is_none() {
                self.silent.borrow_mut().insert(node, now + SILENT_PAUSE);
            }
            if self.told.get().is_none_or(|told| now > told + TELL_PAUSE) {
                self.told.set(Some(now));
                let why = error.map_or_else(|| "timed out".to_owned(), |error| error.to_string());
                tracing::warn!(%node, error = %why, "usage query to another node failed; the result omits its counts");
            }
        }
    }
}

/// Queries another node and returns its result as usage file lines.
async fn part_of(peers: &Peers, node: &Member, question: &Question) -> io::Result<Bytes> {
    let mut stream = peers.reach(node).await?;
    say(&mut stream, &Hello::Count).await?;
    say(&mut stream, question).await?;
    match hear(&mut stream).await? {
        Welcome::Done => {}
        Welcome::Refused { why } => return Err(io::Error::other(why)),
        Welcome::Node(_) | Welcome::Joined | Welcome::Linked { .. } | Welcome::Forgotten { .. } => {
            return Err(io::Error::other("unexpected handshake response"));
        }
    }
    frame::read(&mut stream, PART_BYTES_MAX).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Serves a usage query from another, authenticated node with this node's counts.
///
/// # Errors
/// Fails if the query is invalid or unknown to this version, the usage files cannot be read, or the connection fails.
pub(crate) async fn tell(here: &Asker, stream: &mut Channel) -> io::Result<()> {
    let question: Question = hear(stream).await?;
    let head = match here.ask(question.clone()).await {
        Ok(series) => lines(&series, &question).await.into_bytes(),
        Err(ApiError { body: ErrorBody::Coded(Code::Invalid, _), .. }) => TOO_LONG.to_vec(),
        Err(error) => return Err(io::Error::other(format!("the local usage query failed: {:?}", error.body))),
    };
    frame::write(stream, &Parcel { head, payload: Vec::new() }).await?;
    stream.flush().await
}

/// Encodes a result in the usage file format. Each point is keyed by its first minute.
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

/// Yields periodically, because a shard may run on the same thread.
async fn breathe(at: usize) {
    if at % LINES_AT_ONCE == LINES_AT_ONCE - 1 {
        tokio::task::yield_now().await;
    }
}

/// Time to wait for other nodes after the local query has finished.
const WAIT_MAX: Duration = Duration::from_millis(1500);
/// Time for which a node is skipped after a timeout. Otherwise every query would wait for it.
const SILENT_PAUSE: Duration = Duration::from_secs(5);
/// Minimum interval between log lines about missing nodes.
const TELL_PAUSE: Duration = Duration::from_secs(60);
/// Maximum concurrent cluster-wide queries per worker; further queries wait. A result has at most 20 MB, and usually a
/// few KB.
const QUESTIONS_MAX: usize = 2;
/// The response of a node whose own result already has too many points.
const TOO_LONG: &[u8] = b"too long\n";
/// Lines processed between yields, about 0.1 ms of work.
const LINES_AT_ONCE: usize = 1000;
/// Maximum size of one node's result. No line is longer than 128 bytes.
const PART_BYTES_MAX: usize = POINTS_MAX * 128;

#[cfg(test)]
mod tests {
    use model::BasinName;

    use super::*;
    use crate::meters::Meter;
    use crate::meters::meter::{Key, Scope};
    use crate::meters::query::Wanted;

    fn question(scope: Option<Scope>, wanted: Wanted) -> Question {
        // Two hours, starting one minute after the hour.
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

    /// Returns the merged result as each of the nodes would compute it.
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
