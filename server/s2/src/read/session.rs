//! The response body of a read session. Encodes the cursor's output as s2s frames, server-sent events or gRPC messages.
//!
//! Memory is bounded: a session holds one reply that is being sent and one that is prefetched, and it is polled only as
//! fast as the client reads. Only a client that outruns the shard gets up to three more.

use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use api::ApiError;
use futures_util::future::LocalBoxFuture;
use model::{BasinId, BasinName, Failure, Unavailable};
use node::memory::chunk::{CHUNK_OVERHEAD_BYTES, ResponseChunk};
use node::memory::{Charge, MemoryCategory};
use node::offload::{JobQueue, offload};
use node::service::encryption::RecordCipher;
use node::session::SessionSlot;
use node::shutdown_phase::ShutdownPhase;
use node::time_slice::Pacer;
use node::usage::Meter;
use node::worker::Worker;
use telemetry::stalls::poll_started_at;

use super::cursor::{ReadCursor, ReadStep};
use super::wire::{Delivery, ReadWire};
use super::write_buf::WriteBuffer;

/// Encoding pauses once this many bytes are ready to send.
const READY_BYTES_MAX: usize = 128 << 10;

/// An open read session.
pub(crate) struct ReadSession {
    worker: Rc<Worker>,
    basin: (BasinId, BasinName),
    /// The last minute that was metered as a read operation.
    counted_minute: u32,
    slot: SessionSlot,
    cursor: ReadCursor,
    record_cipher: Option<RecordCipher>,
    wire: ReadWire,
    /// The batch that follows the bytes in `buffer`. The session takes nothing from its cursor meanwhile.
    job: Option<EncodingJob>,
    buffer: WriteBuffer,
    /// Memory charge for `buffer`.
    buffer_charge: Charge,
    /// The start of the task's last poll in which a step was encoded. One poll can take many chunks.
    encoded_in_poll: Option<Instant>,
    pacer: Pacer,
    is_finished: bool,
    /// The error that ended the session.
    final_error: Option<ApiError>,
    is_reconnect_advised: bool,
}

/// The encoding of a large batch on a helper thread.
struct EncodingJob {
    /// Starts when it is first polled. Yields the encoded batch, and the state of the wire format after it.
    output: LocalBoxFuture<'static, Result<(WriteBuffer, ReadWire), ApiError>>,
    metered_bytes: u64,
    /// Memory charge for the batch.
    charge: Charge,
}

impl ReadSession {
    /// Creates a session that starts at the position of `cursor`.
    #[must_use]
    pub(crate) fn new(
        worker: &Rc<Worker>,
        basin: (BasinId, BasinName),
        slot: SessionSlot,
        cursor: ReadCursor,
        record_cipher: Option<RecordCipher>,
        wire: ReadWire,
    ) -> Self {
        Self {
            buffer_charge: Charge::new(cursor.budget_client(), MemoryCategory::Sessions),
            worker: Rc::clone(worker),
            basin,
            counted_minute: 0,
            slot,
            cursor,
            record_cipher,
            wire,
            job: None,
            buffer: WriteBuffer::default(),
            encoded_in_poll: None,
            pacer: Pacer::default(),
            is_finished: false,
            final_error: None,
            is_reconnect_advised: false,
        }
    }

    /// Polls for the next chunk of the response body.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<ResponseChunk>> {
        self.slot.on_poll(cx);
        self.buffer_charge.mark_waiting_for_server();
        self.cursor.ready_charge().mark_waiting_for_server();
        self.job.iter_mut().for_each(|job| job.charge.mark_waiting_for_server());
        self.handle_shutdown();
        self.meter_minute();
        if !self.is_finished
            && let Err(error) = self.slot.check_token()
        {
            self.fail(&error);
        }
        // The bytes that are ready are sent even if more are pending.
        let _ = self.poll_fill(cx);
        // A client that has closed only its sending side still gets the records that exist.
        if !self.is_finished
            && self.job.is_none()
            && self.buffer.len() == 0
            && self.cursor.is_following()
            && let Poll::Ready(error) = self.slot.poll_hangup(cx)
        {
            self.fail(&error);
        }
        let ready_bytes = self.buffer.len();
        // Re-encoded data does not pin the shard's buffers.
        self.buffer_charge.resize(if self.wire.is_zero_copy() && self.record_cipher.is_none() {
            ready_bytes.max(self.buffer_charge.bytes())
        } else {
            ready_bytes
        });
        match self.buffer.pop() {
            Some(chunk) => {
                self.slot.on_yield();
                // Each chunk takes a proportional part of the charge for the pinned memory.
                let bytes = self.buffer_charge.bytes() * chunk.len() / ready_bytes;
                let mut charge = self.buffer_charge.split(bytes);
                if chunk.len() < CHUNK_OVERHEAD_BYTES {
                    charge.resize(bytes + CHUNK_OVERHEAD_BYTES);
                }
                // Until the next poll, the session waits for the client.
                self.buffer_charge.record_progress();
                self.cursor.ready_charge().record_progress();
                self.job.iter_mut().for_each(|job| job.charge.record_progress());
                Poll::Ready(Some(ResponseChunk::new(chunk, charge)))
            }
            None if self.is_finished => Poll::Ready(None),
            None => Poll::Pending,
        }
    }

    /// Encodes the cursor's output until enough bytes are ready, or the session or its time slice has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.is_finished && self.buffer.len() < READY_BYTES_MAX {
            if let Some(job) = &mut self.job {
                // The output has no charge until the session takes it, and a session that returns a chunk may not be
                // polled again for long.
                if self.buffer.len() > 0 {
                    break;
                }
                let output = ready!(job.output.as_mut().poll(cx));
                self.finish_job(output);
            } else {
                ready!(self.pacer.poll_gate());
                if self.encoded_in_poll == Some(poll_started_at()) {
                    ready!(self.pacer.poll(cx));
                }
                let step = ready!(self.cursor.poll_step(self.buffer.len() == 0, cx));
                self.encoded_in_poll = Some(poll_started_at());
                self.encode(step);
            }
        }
        Poll::Ready(())
    }

    /// Meters one streaming read operation per minute. Heartbeats ensure that this runs every minute.
    fn meter_minute(&mut self) {
        let minute = self.worker.services.meters.minute();
        if std::mem::replace(&mut self.counted_minute, minute) != minute {
            self.meter(Meter::READ_STREAMING, 1);
        }
    }

    fn meter(&self, meter: Meter, n: u64) {
        self.worker.services.meters.record_basin(self.basin.0, &self.basin.1, meter, n);
    }

    fn handle_shutdown(&mut self) {
        match self.worker.services.shutdown.phase() {
            ShutdownPhase::Serving => {}
            ShutdownPhase::Draining => {
                self.wire.advise_reconnect();
                if !std::mem::replace(&mut self.is_reconnect_advised, true) {
                    self.cursor.heartbeat_now();
                }
            }
            ShutdownPhase::Ending | ShutdownPhase::Closing => {
                if !self.is_finished {
                    self.fail(&Failure::from(Unavailable::Draining).into());
                }
            }
        }
    }

    fn encode(&mut self, step: ReadStep) {
        match step {
            ReadStep::Batch(delivery, charge) => self.encode_batch(delivery, charge),
            ReadStep::Heartbeat(tail) => self.wire.put_heartbeat(&mut self.buffer, tail),
            ReadStep::End => {
                self.is_finished = true;
                self.wire.put_end(&mut self.buffer);
            }
            ReadStep::Failed(error) => self.fail(&error),
        }
    }

    fn encode_batch(&mut self, delivery: Delivery, charge: Charge) {
        let metered_bytes = delivery.batch.metered_bytes;
        if self.wire.is_slow(&delivery.batch, self.record_cipher.as_ref()) {
            let mut wire = self.wire.clone();
            let cipher = self.record_cipher.clone();
            let output = offload(JobQueue::Reads(charge.holder()), move || {
                let mut buffer = WriteBuffer::default();
                wire.put_batch(&mut buffer, &delivery, cipher.as_ref()).map(|()| (buffer, wire))
            });
            self.job = Some(EncodingJob { output: Box::pin(output), metered_bytes, charge });
            return;
        }
        self.buffer_charge.merge(charge);
        match self.wire.put_batch(&mut self.buffer, &delivery, self.record_cipher.as_ref()) {
            Ok(()) => self.meter(Meter::READ_BYTES, metered_bytes),
            Err(error) => self.fail(&error),
        }
    }

    fn finish_job(&mut self, output: Result<(WriteBuffer, ReadWire), ApiError>) {
        let EncodingJob { metered_bytes, charge, .. } = self.job.take().expect("a job has finished");
        self.buffer_charge.merge(charge);
        match output {
            Ok((encoded, wire)) => {
                self.meter(Meter::READ_BYTES, metered_bytes);
                self.buffer.append(encoded);
                self.wire = wire;
                // The drain may have begun during the job.
                self.handle_shutdown();
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Ends the session after the bytes in the buffer.
    fn fail(&mut self, error: &ApiError) {
        self.is_finished = true;
        self.job = None;
        self.wire.put_error(&mut self.buffer, &self.slot.client_error(error));
        self.final_error = Some(error.clone());
    }

    /// Takes the error that ended the session, if any.
    pub(crate) fn take_error(&mut self) -> Option<ApiError> {
        self.final_error.take()
    }
}
