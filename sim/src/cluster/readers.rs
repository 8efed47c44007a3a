//! Tailing readers that follow a stream across leader changes.
//!
//! They must receive records in order, each sequence number once, and never a record that is later lost.

use engine::event::{Follow, Op, Read, ReadLimits, ReadReply, ReadStart, Reply, Target};
use model::stored::StoredRecords;
use model::{Failure, Rejected, StreamId};

use super::clients::{STREAMS, Sent, THINK_US};
use super::{Asked, Broken, Cluster, Who};
use crate::payload;

/// A client that reads a stream from its start and then waits at the tail.
pub(super) struct Reader {
    stream: usize,
    node: usize,
    /// Token of the in-flight request.
    asked: Option<u64>,
    /// Next sequence number to read.
    next: u64,
    /// Incarnation of the stream, set once the reader has reached the tail.
    follows: Option<StreamId>,
    /// End of the acknowledged records when the read that the follows continue was sent.
    acked_at_open: u64,
}

impl Cluster {
    pub(super) fn new_reader(&mut self, at: usize) -> Reader {
        Reader {
            stream: at % STREAMS,
            node: self.rng.at(self.nodes.len()),
            asked: None,
            next: 0,
            follows: None,
            acked_at_open: 0,
        }
    }

    /// Readers continue after faults end, because they must reach the tails of their streams.
    pub(super) fn drive_reader(&mut self, at: usize) {
        let after_us = self.rng.after(4 * THINK_US);
        self.act_again(Who::Reader(at), after_us);
        let Reader { stream, node, asked, .. } = self.readers[at];
        if let Some(token) = asked {
            // Occasionally cancel the request.
            if self.has_faults && self.rng.one_in(200) {
                self.pending.remove(&token);
                let other = self.token(node);
                self.ask(node, other, Op::CancelFollow(token));
                self.read_elsewhere(at);
            }
            return;
        }
        if self.nodes[node].shard.is_none() {
            return self.read_elsewhere(at);
        }
        let (token, mut sent) = (self.token(node), self.sent(at, stream));
        if self.readers[at].follows.is_none() {
            self.readers[at].acked_at_open = sent.acked_before;
        }
        // A follow is part of the client's read, so its tail must cover what was acknowledged before that read began.
        sent.acked_before = self.readers[at].acked_at_open;
        let op = self.next_read(at);
        self.readers[at].asked = Some(token);
        self.pending.insert(token, Asked::Records(sent));
        self.ask(node, token, op);
    }

    fn next_read(&mut self, at: usize) -> Op {
        let count = self.rng.one_in(4).then(|| 1 + self.rng.below(50));
        let limits = ReadLimits { count, batches: 1 + self.rng.at(8), ..ReadLimits::default() };
        let Reader { stream, next, follows, .. } = self.readers[at];
        let target = self.target(stream);
        if follows.is_some() {
            return Op::Follow(Follow {
                target: Target { incarnation: follows, ..target },
                from_seq_num: next,
                limits,
            });
        }
        let start = ReadStart::SeqNum(next);
        Op::Read(Read { target, create: None, start, clamp: false, may_follow: true, goes_on: next > 0, limits })
    }

    /// Moves the reader to another node after a lost or failed request.
    pub(super) fn read_elsewhere(&mut self, at: usize) {
        let node = self.whom_to_ask(self.readers[at].stream);
        let reader = &mut self.readers[at];
        (reader.asked, reader.follows, reader.node) = (None, None, node);
    }

    pub(super) fn records_came(&mut self, sent: Sent, reply: Reply) -> Result<(), Broken> {
        let Sent { client: at, stream, acked_before } = sent;
        self.readers[at].asked = None;
        let next = self.readers[at].next;
        if let Reply::Read(read) = reply {
            if read.tail.seq_num < acked_before.max(next) {
                let end = read.tail.seq_num;
                return Err(format!(
                    "a reader of s{stream} at {next} got tail {end}, but records up to {acked_before} were \
                     acknowledged"
                ));
            }
            return self.take_records(at, &read);
        }
        if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
            self.read_elsewhere(at);
            return Ok(());
        }
        let is_missing = matches!(reply, Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..))));
        if is_missing && acked_before.max(next) == 0 {
            return Ok(());
        }
        Err(format!("unexpected reply to a reader of s{stream} at {next}: {reply:?}"))
    }

    fn take_records(&mut self, at: usize, read: &ReadReply) -> Result<(), Broken> {
        let reader = &mut self.readers[at];
        let (stream, written) = (reader.stream, &mut self.streams[reader.stream]);
        let go_on = |next: &mut u64, at: u64| {
            // A gap is allowed only if it was trimmed.
            let is_next = at == *next || (at > *next && at <= written.trimmed);
            let before = std::mem::replace(next, at);
            if is_next { Ok(()) } else { Err(format!("a reader of s{stream} got record {at} but expected {before}")) }
        };
        for run in read.batches.iter().flat_map(|batch| &batch.runs) {
            for record in StoredRecords::new(run) {
                let record = record.map_err(|error| format!("s{stream}: {error:?}"))?;
                let number = record.position.seq_num;
                go_on(&mut reader.next, number)?;
                reader.next += 1;
                if record.command().is_some() {
                    continue;
                }
                let whose = payload::whose(&record, None);
                let (attempt, place) = whose.ok_or_else(|| format!("s{stream} has a record that no client sent"))?;
                if place > 0 {
                    continue;
                }
                let before = written.read.insert(number, attempt);
                let other = before.or_else(|| written.acked.get(&number).copied()).filter(|other| *other != attempt);
                if other.is_some() || written.refused.contains(&attempt) {
                    return Err(format!("a reader of s{stream} got attempt {attempt} at {number}, which was rejected or conflicts \
                     with {other:?}"));
                }
            }
        }
        go_on(&mut reader.next, read.next_seq_num)?;
        reader.follows = (read.next_seq_num == read.tail.seq_num).then_some(read.stream);
        Ok(())
    }

    /// Verifies that readers have received all acknowledged records.
    pub(super) fn check_readers(&self) -> Result<(), Broken> {
        let is_behind = |reader: &&Reader| reader.next < self.streams[reader.stream].acked_end;
        match self.readers.iter().find(is_behind) {
            Some(Reader { stream, node, asked, next, .. }) => {
                let end = self.streams[*stream].acked_end;
                Err(format!(
                    "a reader of s{stream} stopped at {next} of {end}, waiting for request {asked:?} on node \
                     {node}"
                ))
            }
            None => Ok(()),
        }
    }
}
