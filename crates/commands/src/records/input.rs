//! The input of `append`: lines become records, and records become batches.
//!
//! There is no linger timer. A batch is sent when it is full, or when no more input is ready. A typed line therefore
//! leaves at once, and a file fills every batch. While the server is slow, input accumulates and the batches grow.

use std::fs::File;
use std::io::{ErrorKind, Read};

use anyhow::{Context, anyhow, ensure};
use api::proto::AppendRecord;
use client::{BatchEncoder, EncodedBatch, RecordTooLarge};
use rustix::event::{PollFd, PollFlags, Timespec};
use tokio::sync::mpsc::Sender;

use super::json_lines;
use crate::output::{CommandError, EXIT_USAGE};
use crate::progress::Progress;

/// The form of a line of input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum InputFormat {
    /// The line is the body, without its newline
    Lines,
    /// The line is a JSON object, as `read --json` prints it
    Json,
}

/// Converts lines into batches, and sends them to a channel.
#[derive(Debug)]
pub(super) struct LineBatcher {
    /// `None` stands for `Lines`, unless the first line suggests that the user forgot the flag.
    format: Option<InputFormat>,
    allows_commands: bool,
    encoder: BatchEncoder,
    batches: Sender<EncodedBatch>,
    /// The beginning of a line whose end has not been read yet.
    partial: Vec<u8>,
    /// The number of the current line, from 1.
    line_number: u64,
}

impl LineBatcher {
    pub(super) const fn new(
        format: Option<InputFormat>,
        allows_commands: bool,
        encoder: BatchEncoder,
        batches: Sender<EncodedBatch>,
    ) -> Self {
        Self { format, allows_commands, encoder, batches, partial: Vec::new(), line_number: 1 }
    }

    /// Reads `file` to its end, or to its first invalid line. All lines before that one are sent. Blocks the thread.
    pub(super) fn run(mut self, file: &File, progress: &Progress) -> anyhow::Result<()> {
        let read = self.read_all(file, progress);
        self.flush()?;
        read.with_context(|| format!("line {} of the input", self.line_number))
    }

    fn read_all(&mut self, mut file: &File, progress: &Progress) -> anyhow::Result<()> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            if !is_ready(file, Some(&Timespec::default())) {
                self.flush()?;
            }
            match file.read(&mut buffer) {
                Ok(0) if self.partial.is_empty() => return Ok(()),
                Ok(0) => return self.push_chunk(b"\n"),
                Ok(bytes) => {
                    self.push_chunk(&buffer[..bytes])?;
                    progress.inc(bytes as u64);
                }
                // Another process can make a shared descriptor non-blocking.
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => {
                    is_ready(file, None);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn push_chunk(&mut self, mut chunk: &[u8]) -> anyhow::Result<()> {
        while let Some(end) = memchr::memchr(b'\n', chunk) {
            if self.partial.is_empty() {
                self.push_line(&chunk[..end])?;
            } else {
                let mut line = std::mem::take(&mut self.partial);
                line.extend_from_slice(&chunk[..end]);
                self.push_line(&line)?;
                line.clear();
                self.partial = line;
            }
            self.line_number += 1;
            chunk = &chunk[end + 1..];
        }
        ensure!(self.partial.len() + chunk.len() <= LINE_BYTES_MAX, RecordTooLarge);
        self.partial.extend_from_slice(chunk);
        Ok(())
    }

    fn push_line(&mut self, line: &[u8]) -> anyhow::Result<()> {
        match self.format {
            None if self.line_number == 1 && json_lines::is_printed_record(line) => {
                let error = CommandError::new("this is a record as `millrace read --json` prints it");
                let hint = "pass `--format json` to append that record, or `--format lines` to append the line as text";
                Err(error.hint(hint).status(EXIT_USAGE).into())
            }
            None | Some(InputFormat::Lines) => {
                self.push_record(&AppendRecord { body: line, ..AppendRecord::default() })
            }
            Some(InputFormat::Json) if line.trim_ascii().is_empty() => Ok(()),
            Some(InputFormat::Json) => self.push_json(line),
        }
    }

    fn push_json(&mut self, line: &[u8]) -> anyhow::Result<()> {
        let record = json_lines::parse(line)?;
        let headers: Vec<_> = record.headers.iter().map(|(name, value)| (&**name, &**value)).collect();
        if !self.allows_commands && headers.iter().any(|(name, _)| name.is_empty()) {
            let error = CommandError::new("a header without a name makes the record a trim or fence command");
            return Err(error.hint("pass --commands to apply such commands to the stream").into());
        }
        self.push_record(&AppendRecord { timestamp: record.timestamp, headers: &headers, body: &record.body })
    }

    fn push_record(&mut self, record: &AppendRecord<'_>) -> anyhow::Result<()> {
        let full = self.encoder.push(record)?;
        self.send(full)
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        let open = self.encoder.flush();
        self.send(open)
    }

    fn send(&self, batch: Option<EncodedBatch>) -> anyhow::Result<()> {
        batch.map_or(Ok(()), |batch| self.batches.blocking_send(batch).map_err(|_| anyhow!("the append has ended")))
    }
}

/// Returns true if a read would not block. Waits for that up to `timeout`, where `None` means indefinitely.
fn is_ready(file: &File, timeout: Option<&Timespec>) -> bool {
    rustix::event::poll(&mut [PollFd::new(file, PollFlags::IN)], timeout).is_ok_and(|ready| ready > 0)
}

/// Small enough to stay in the CPU's cache between the read and the copy into a batch.
const READ_BYTES: usize = 256 << 10;
/// A longer line is an error. JSON can take six bytes for each byte of a record.
const LINE_BYTES_MAX: usize = 8 << 20;
