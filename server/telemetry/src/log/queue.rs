//! A bounded queue between the threads that log and the thread that writes the log.
//!
//! [`Queue::push`] never fails and never waits for the reader. Lines are dropped and counted if the queue is full or
//! the write fails (closed pipe, full disk). The number of dropped lines is logged once writes succeed again.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum bytes in the queue. A line that would exceed it is dropped. The writer may hold a batch of the same size.
const BYTES_MAX: usize = 1 << 20;
/// Extra capacity for the writer's own message about dropped lines.
const DROP_REPORT_BYTES_MAX: usize = 4 << 10;

/// A bounded queue of lines with one writer.
pub(crate) struct Queue {
    state: Mutex<State>,
    /// Signalled when a line is added.
    line_added: Condvar,
    /// Signalled when all lines have been written.
    emptied: Condvar,
    dropped_total: AtomicU64,
}

struct State {
    pending: Vec<u8>,
    bytes_max: usize,
    /// True while the writer holds a batch.
    is_writing: bool,
}

impl Queue {
    /// Creates an empty queue.
    pub(crate) const fn new() -> Self {
        Self {
            state: Mutex::new(State { pending: Vec::new(), bytes_max: BYTES_MAX, is_writing: false }),
            line_added: Condvar::new(),
            emptied: Condvar::new(),
            dropped_total: AtomicU64::new(0),
        }
    }

    /// Adds a line, which must end with a newline. Drops the line if the queue is full.
    pub(crate) fn push(&self, line: &[u8]) {
        let mut state = self.lock();
        if state.pending.len() + line.len() > state.bytes_max {
            self.dropped_total.fetch_add(1, Ordering::Relaxed);
            return;
        }
        state.pending.extend_from_slice(line);
        drop(state);
        self.line_added.notify_one();
    }

    /// Returns the number of lines dropped so far.
    pub(crate) fn dropped_total(&self) -> u64 {
        self.dropped_total.load(Ordering::Relaxed)
    }

    /// Waits until all lines are written, for at most `timeout`.
    pub(crate) fn flush(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut state = self.lock();
        while !state.pending.is_empty() || state.is_writing {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return;
            }
            state = self.emptied.wait_timeout(state, remaining).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Writes queued lines to `out` until the process exits. Calls `report_dropped` to log the number of dropped lines.
    pub(crate) fn write_all(&self, out: impl Write, report_dropped: impl Fn(u64)) -> ! {
        let mut writer = LineWriter { out, is_torn: false };
        let mut reported = 0;
        let mut batch = Vec::new();
        loop {
            batch.clear();
            self.take_batch(&mut batch);
            let lost = writer.write(&batch);
            if lost > 0 {
                self.dropped_total.fetch_add(lost, Ordering::Relaxed);
                continue;
            }
            let dropped = self.dropped_total();
            if dropped > reported {
                self.lock().bytes_max = BYTES_MAX + DROP_REPORT_BYTES_MAX;
                report_dropped(dropped - reported);
                self.lock().bytes_max = BYTES_MAX;
                reported = dropped;
            }
        }
    }

    /// Waits for lines, and moves them into `batch`.
    fn take_batch(&self, batch: &mut Vec<u8>) {
        let mut state = self.lock();
        state.is_writing = false;
        while state.pending.is_empty() {
            self.emptied.notify_all();
            state = self.line_added.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        std::mem::swap(&mut state.pending, batch);
        state.is_writing = true;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes lines to an output that may fail.
struct LineWriter<W> {
    out: W,
    /// True if a write failed in the middle of a line, so that the next write must begin with a newline.
    is_torn: bool,
}

impl<W: Write> LineWriter<W> {
    /// Writes lines, and returns the number of lines that could not be written.
    fn write(&mut self, lines: &[u8]) -> u64 {
        if self.is_torn && self.out.write(b"\n").is_ok_and(|written| written == 1) {
            self.is_torn = false;
        }
        let mut rest = lines;
        while !rest.is_empty() {
            match self.out.write(rest) {
                Ok(written) if written > 0 => {
                    self.is_torn = rest[written - 1] != b'\n';
                    rest = &rest[written..];
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Another process has made the descriptor non-blocking. Sleeping is harmless, because no thread waits
                // for this one.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY_DELAY),
                Ok(_) | Err(_) => {
                    return rest.iter().filter(|byte| **byte == b'\n').count() as u64;
                }
            }
        }
        0
    }
}

/// Delay before a write that would block is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    /// An output that returns one scripted result for each write, and accepts everything once the script ends.
    struct ScriptedOutput {
        results: mpsc::Receiver<io::Result<usize>>,
        output: mpsc::Sender<Vec<u8>>,
    }

    impl Write for ScriptedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let result = self.results.recv().unwrap_or(Ok(usize::MAX)).map(|most| most.min(bytes.len()));
            if let Ok(taken) = result {
                let _ = self.output.send(bytes[..taken].to_vec());
            }
            result
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns a queue with a running writer, the sender of scripted write results, and the receiver of written bytes.
    fn queue() -> (Arc<Queue>, mpsc::Sender<io::Result<usize>>, mpsc::Receiver<Vec<u8>>) {
        let queue = Arc::new(Queue::new());
        let (result, results) = mpsc::channel();
        let (output, written) = mpsc::channel();
        let writing = Arc::clone(&queue);
        std::thread::spawn(move || {
            let report = |lines| writing.push(format!("{lines} dropped\n").as_bytes());
            writing.write_all(ScriptedOutput { results, output }, report)
        });
        (queue, result, written)
    }

    fn collect_output(written: &mpsc::Receiver<Vec<u8>>) -> String {
        String::from_utf8(written.try_iter().flatten().collect()).expect("text")
    }

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn blocked_output_drops_lines_without_blocking_the_caller() {
        let (queue, result, written) = queue();
        let line = [&[b'x'; 1023][..], b"\n"].concat();
        for _ in 0..5000 {
            queue.push(&line);
        }
        let dropped = queue.dropped_total();
        assert!((5000 - 2 * (BYTES_MAX as u64 >> 10)..5000).contains(&dropped), "{dropped}");
        queue.flush(Duration::from_millis(1));
        drop(result);
        queue.flush(LONG);
        let text = collect_output(&written);
        assert!(text.contains(&format!("{dropped} dropped\n")), "the drop count is logged once writes succeed");
    }

    #[test]
    fn failed_lines_are_counted_and_the_next_starts_on_a_new_line() {
        let (queue, result, written) = queue();
        result.send(Ok(3)).expect("the writer is running");
        result.send(Err(io::ErrorKind::StorageFull.into())).expect("the writer is running");
        queue.push(b"lost\n");
        queue.flush(LONG);
        assert_eq!(queue.dropped_total(), 1);
        drop(result);
        queue.push(b"kept\n");
        queue.flush(LONG);
        assert_eq!(collect_output(&written), "los\nkept\n1 dropped\n");
    }
}
