//! Delays the acknowledgements of `subscribe --consumer` while it prints into a pipe.
//!
//! A write to a pipe succeeds although its reader, such as `head`, may be about to exit without using the records. An
//! event is therefore acknowledged only if the pipe is still open a while later.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::time::Duration;

use client::{Committer, Event};
use rustix::fs::{FileType, fstat};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use crate::output;

/// The printed events that are not acknowledged yet. Their task also runs while a write is blocked.
pub(super) struct PipeAcks {
    printed: UnboundedSender<Event>,
    task: JoinHandle<anyhow::Result<()>>,
}

impl PipeAcks {
    /// Returns `None` if standard output has no reader that could exit, as for a file or a terminal.
    pub(super) fn start(committer: Committer) -> Option<Self> {
        let file_type = FileType::from_raw_mode(fstat(io::stdout()).ok()?.st_mode);
        if !matches!(file_type, FileType::Fifo | FileType::Socket) {
            return None;
        }
        let (printed, receiver) = unbounded_channel();
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                closed = output::until_closed() => Err(closed),
                () = acknowledge_later(&committer, receiver) => Ok(()),
            }
        });
        Some(Self { printed, task })
    }

    /// Adds an event whose lines were written.
    pub(super) fn add(&self, event: Event) {
        // The task has ended if the pipe is closed.
        drop(self.printed.send(event));
    }

    /// Waits until all events are acknowledged. Fails if the reader closes the pipe before that.
    pub(super) async fn finish(self) -> anyhow::Result<()> {
        drop(self.printed);
        self.task.await?
    }
}

/// Acknowledges each event between one and two [`READER_TIME`]s after it was printed. It keeps only the latest event of
/// each stream and period, which covers the earlier ones.
async fn acknowledge_later(committer: &Committer, mut printed: UnboundedReceiver<Event>) {
    let mut recent = HashMap::new();
    let mut older = HashMap::new();
    let mut all_due_at = Instant::now();
    let mut period = pin!(sleep(READER_TIME));
    loop {
        tokio::select! {
            () = &mut period => {
                older.values().for_each(|event| committer.ack(event));
                older = std::mem::take(&mut recent);
                period.set(sleep(READER_TIME));
            }
            event = printed.recv() => {
                let Some(event) = event else { break };
                all_due_at = Instant::now() + READER_TIME;
                recent.insert(event.stream_id, event);
            }
        }
    }
    sleep_until(all_due_at).await;
    older.values().chain(recent.values()).for_each(|event| committer.ack(event));
}

/// The time for which the reader must keep the pipe open after a write.
const READER_TIME: Duration = Duration::from_secs(1);
