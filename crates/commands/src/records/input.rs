//! The input of `append`: lines become records, and records become batches.

use anyhow::anyhow;
use api::proto::AppendRecord;
use client::{BatchEncoder, EncodedBatch};
use tokio::sync::mpsc::Sender;

use super::json_lines;
use crate::lines::LineSink;
use crate::output::{CommandError, EXIT_USAGE};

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
}

impl LineBatcher {
    pub(super) const fn new(
        format: Option<InputFormat>,
        allows_commands: bool,
        encoder: BatchEncoder,
        batches: Sender<EncodedBatch>,
    ) -> Self {
        Self { format, allows_commands, encoder, batches }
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

    fn send(&self, batch: Option<EncodedBatch>) -> anyhow::Result<()> {
        batch.map_or(Ok(()), |batch| self.batches.blocking_send(batch).map_err(|_| anyhow!("the append has ended")))
    }
}

impl LineSink for LineBatcher {
    fn push_line(&mut self, line: &[u8], number: u64) -> anyhow::Result<()> {
        match self.format {
            None if number == 1 && json_lines::is_printed_record(line) => {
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

    fn flush(&mut self) -> anyhow::Result<()> {
        let open = self.encoder.flush();
        self.send(open)
    }
}
