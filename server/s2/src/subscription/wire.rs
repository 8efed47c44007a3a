//! Wire formats of a subscription: s2s frames, server-sent events or gRPC messages.

use api::s2s::{self, Flags};
use api::subscription::{Cursor, EventContent, SessionIds, StreamEvent, heartbeat_message, sse_ping};
use api::{ApiError, Compression, Format, sse};
use engine::tasks::subscription::Event;
use model::Failure;
use model::consumer::Delivery;
use telemetry::clock::now_ms;

use crate::compression::{INLINE_JSON_BYTES_MAX, is_slow_to_compress};
use crate::read::framing::Framing;
use crate::read::write_buf::WriteBuffer;

/// The wire format of a subscription.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SubscriptionWire {
    /// s2s frames, each with a `SubscribeResponse`.
    S2s(Compression),
    /// Server-sent events.
    Sse(Format),
    /// gRPC messages.
    Grpc(Compression),
}

/// The events of one turn. They own their data, so that a helper thread can encode them.
pub(super) struct TurnEvents {
    /// The stream's name, as the client sees it.
    pub(super) stream: String,
    /// The stream's public ID.
    pub(super) stream_id: u64,
    pub(super) events: Vec<(Option<(Cursor, Delivery)>, Event)>,
}

impl TurnEvents {
    pub(super) fn encode(self, wire: SubscriptionWire, buffer: &mut WriteBuffer) -> Result<(), Failure> {
        for (delivery, event) in self.events {
            let content = match &event {
                Event::Batch(batch) => EventContent::Batch {
                    runs: &batch.runs,
                    end_seq_num: batch.next_seq_num,
                    omitted_commands: batch.omitted_commands,
                    tail: batch.tail,
                },
                Event::Trimmed(range) => EventContent::Trimmed(range.clone()),
            };
            wire.put_event(
                buffer,
                &StreamEvent { stream: &self.stream, stream_id: self.stream_id, delivery, content },
            )?;
        }
        Ok(())
    }
}

impl SubscriptionWire {
    /// Returns true if events with this many bytes of records need a helper thread.
    pub(super) const fn is_slow(self, bytes: usize) -> bool {
        match self {
            Self::S2s(compression) | Self::Grpc(compression) => is_slow_to_compress(compression, bytes),
            Self::Sse(_) => bytes > INLINE_JSON_BYTES_MAX,
        }
    }

    /// Encodes an event. Large runs of records are not copied, unless the wire format changes them.
    pub(super) fn put_event(self, buffer: &mut WriteBuffer, event: &StreamEvent<'_>) -> Result<(), Failure> {
        let framing = match self {
            Self::S2s(compression) => Framing::S2s(Flags { compression, reconnect_advised: false }),
            Self::Grpc(compression) => Framing::Grpc(compression),
            Self::Sse(format) => return event.encode_sse(format).map(|event| buffer.put(event.into())),
        };
        let (head, runs) = event.encode();
        framing.put(buffer, &head, runs, &[]);
        Ok(())
    }

    pub(super) fn put_heartbeat(self, buffer: &mut WriteBuffer, ids: Option<&SessionIds>) {
        match self {
            Self::S2s(_) => Framing::S2s(Flags::default()).put(buffer, &heartbeat_message(ids), &[], &[]),
            Self::Sse(_) => buffer.put_slice(sse_ping(now_ms(), ids).as_bytes()),
            Self::Grpc(_) => Framing::Grpc(Compression::None).put(buffer, &heartbeat_message(ids), &[], &[]),
        }
    }

    pub(super) fn put_error(self, buffer: &mut WriteBuffer, error: &ApiError) {
        match self {
            Self::S2s(_) => buffer.put(s2s::terminal(error)),
            Self::Sse(_) => buffer.put_slice(sse::error(error).as_bytes()),
            // gRPC sends the error in trailers.
            Self::Grpc(_) => {}
        }
    }
}
