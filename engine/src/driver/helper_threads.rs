//! The log I/O backend for kernels and containers without io_uring. A few helper threads perform a shard's writes and
//! reads with blocking system calls, and ring the shard's doorbell when they finish.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use crossbeam_channel::{Receiver, Sender, bounded};
use crossbeam_queue::ArrayQueue;

use super::abort::ExitOnPanic;
use super::io::limit::IoLimit;
use super::io::probe::DurabilityOp;
use super::io::request::{Completion, Device, ExtentWrite, LogRead};
use super::mailbox::Inbox;
use crate::log::writer::IN_FLIGHT_MAX;

/// Two writer threads and two reader threads for one shard. When this is dropped, they finish their work and exit.
#[derive(Debug)]
pub(super) struct HelperThreads {
    writes: Option<Sender<ExtentWrite>>,
    reads: Option<Sender<LogRead>>,
    threads: Vec<JoinHandle<()>>,
    completions: Arc<CompletionQueue>,
    /// Reads that exceed [`READS_MAX`]. See [`Device::read`].
    waiting: VecDeque<LogRead>,
    reads_count: usize,
    writes_count: usize,
}

/// The queue to which the helper threads post completions.
#[derive(Debug)]
struct CompletionQueue {
    queue: ArrayQueue<Completion>,
    inbox: Arc<Inbox>,
}

impl HelperThreads {
    /// Starts the threads, which ring the doorbell of `inbox`.
    pub(super) fn start(inbox: Arc<Inbox>, durability: DurabilityOp, limit: &IoLimit) -> io::Result<Self> {
        let completions = Arc::new(CompletionQueue { queue: ArrayQueue::new(IN_FLIGHT_MAX + READS_MAX), inbox });
        let (writes, write_queue) = bounded(IN_FLIGHT_MAX);
        let (reads, read_queue) = bounded(READS_MAX);
        let mut threads = Vec::new();
        for _ in 0..WRITERS_COUNT {
            threads.push(start("log-writer", &write_queue, &completions, move |w: ExtentWrite| w.perform(durability))?);
        }
        for _ in 0..READERS_COUNT {
            let limit = limit.clone();
            threads.push(start("log-reader", &read_queue, &completions, move |read: LogRead| read.perform(&limit))?);
        }
        let writes = Some(writes);
        let reads = Some(reads);
        Ok(Self { writes, reads, threads, completions, waiting: VecDeque::new(), reads_count: 0, writes_count: 0 })
    }

    fn start_read(&mut self, read: LogRead) {
        self.reads_count += 1;
        let reads = self.reads.as_ref().expect("the threads run until drop");
        assert!(reads.try_send(read).is_ok(), "the channel holds all in-flight reads");
    }
}

/// Starts a thread that performs one kind of operation.
fn start<W: Send + 'static>(
    name: &str,
    queue: &Receiver<W>,
    completions: &Arc<CompletionQueue>,
    perform: impl Fn(W) -> Completion + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let queue = queue.clone();
    let completions = Arc::clone(completions);
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        let _guard = ExitOnPanic;
        for work in &queue {
            let _operation = completions.inbox.io_watch.begin();
            let pushed = completions.queue.push(perform(work));
            assert!(pushed.is_ok(), "the queue holds the completions of all in-flight operations");
            completions.inbox.doorbell.ring();
        }
    })
}

impl Device for HelperThreads {
    fn write(&mut self, write: ExtentWrite) {
        assert!(self.writes_count < IN_FLIGHT_MAX, "the shard limits its in-flight writes");
        self.writes_count += 1;
        let writes = self.writes.as_ref().expect("the threads run until drop");
        assert!(writes.try_send(write).is_ok(), "the channel holds all in-flight writes");
    }

    fn read(&mut self, read: LogRead) {
        if self.reads_count < READS_MAX {
            self.start_read(read);
        } else {
            self.waiting.push_back(read);
        }
    }

    /// Does nothing, because the threads start each operation as soon as it is queued.
    fn submit(&mut self) {}

    fn reap(&mut self, ended: &mut Vec<Completion>) {
        let before = ended.len();
        ended.extend(std::iter::from_fn(|| self.completions.queue.pop()));
        for completion in &ended[before..] {
            if is_read(completion) {
                self.reads_count -= 1;
            } else {
                self.writes_count -= 1;
            }
        }
        while self.reads_count < READS_MAX {
            let Some(read) = self.waiting.pop_front() else { break };
            self.start_read(read);
        }
    }

    fn has_completions(&mut self) -> bool {
        !self.completions.queue.is_empty()
    }

    fn in_flight(&self) -> usize {
        self.reads_count + self.writes_count + self.waiting.len()
    }
}

impl Drop for HelperThreads {
    fn drop(&mut self) {
        self.writes = None;
        self.reads = None;
        for thread in self.threads.drain(..) {
            // A panic in the thread has already exited the process.
            let _ = thread.join();
        }
    }
}

const fn is_read(completion: &Completion) -> bool {
    matches!(completion, Completion::Event(crate::event::Event::LogRead { .. }))
}

/// Number of concurrent writes. More would only queue behind each other's flushes.
const WRITERS_COUNT: usize = 2;
const READERS_COUNT: usize = 2;
/// Maximum number of reads submitted to the helper threads. Further reads are queued.
const READS_MAX: usize = 64;
