//! HTTP/2 flood protection, for example against rapid reset and PING floods.
//!
//! The meter parses frame headers in both directions without copying. Control frames from the client spend credit,
//! which is earned over time and by responses. The meter also reports how much request data arrived. It performs no
//! I/O: `MonitoredSocket` feeds it and closes the connection.
//!
//! The results do not depend on how the bytes are split into chunks. The work is constant per frame and chunk.

/// Tracks the frames of one connection in both directions.
#[derive(Debug)]
pub struct FrameMeter {
    inbound: FrameParser,
    outbound: FrameParser,
    /// Remaining credit for control frames.
    credit: u32,
    /// The second up to which time-based credit has been granted.
    credited_at: u32,
    /// True if the last frame of a header block lacked `END_HEADERS`.
    in_header_block: bool,
    /// The declared sizes of all frames except PINGs, with their overhead.
    retainable_bytes: usize,
}

/// Counts of the frames in one received chunk.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedFrames {
    /// Frames whose header is complete.
    pub(crate) frames: u32,
    /// Non-empty DATA frames.
    pub(crate) data_frames: u32,
    /// Bytes of DATA payload, including padding.
    pub(crate) data_bytes: u32,
    /// Bytes of header blocks.
    pub(crate) head_bytes: u32,
}

/// The state of the input of a connection, as far as it determines the memory that h2 holds.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct InboundState {
    /// True while the header block of a request is incomplete.
    pub(crate) in_header_block: bool,
    /// The payload bytes that have arrived of an incomplete frame, or 0 between frames.
    pub(crate) partial_frame_bytes: usize,
    /// The memory that h2 may have kept of all frames so far, in bytes. It omits PINGs, because a client may send those
    /// for years during one call.
    pub(crate) retainable_bytes: usize,
}

/// The client sent more control frames than its requests and responses justify.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameFlood;

impl FrameMeter {
    /// Creates a meter for a connection whose preface has been received and on which nothing has been sent. `now` is in
    /// seconds.
    #[must_use]
    pub const fn new(now: u32) -> Self {
        Self {
            inbound: FrameParser::new(),
            outbound: FrameParser::new(),
            credit: CREDIT_MAX,
            credited_at: now,
            in_header_block: false,
            retainable_bytes: 0,
        }
    }

    /// Processes `bytes` from a client that has `open` open requests.
    ///
    /// # Errors
    /// Fails if the client has run out of credit. The caller must not process these bytes.
    pub fn on_received(&mut self, bytes: &[u8], now: u32, open: u32) -> Result<ReceivedFrames, FrameFlood> {
        let mut received = ReceivedFrames::default();
        let mut cost = 0_u32;
        let in_header_block = &mut self.in_header_block;
        let retainable_bytes = &mut self.retainable_bytes;
        self.inbound.parse(bytes, |event| match event {
            FrameEvent::Header(head) => {
                received.frames += 1;
                cost = cost.saturating_add(cost_of(head, open));
                if head.kind != PING {
                    *retainable_bytes += head.len as usize + FRAME_OVERHEAD_BYTES;
                }
                match head.kind {
                    DATA if head.len > 0 => received.data_frames += 1,
                    HEADERS | CONTINUATION => *in_header_block = head.flags & END_HEADERS == 0,
                    _ => {}
                }
            }
            FrameEvent::Payload(DATA, len) => received.data_bytes += len,
            FrameEvent::Payload(HEADERS | CONTINUATION, len) => received.head_bytes += len,
            FrameEvent::Payload(..) => {}
        });
        if cost > 0 && !self.try_spend(cost, now) {
            return Err(FrameFlood);
        }
        Ok(received)
    }

    /// Processes `bytes` that the server has sent.
    pub fn on_sent(&mut self, bytes: &[u8]) {
        let mut earned = 0_u32;
        let mut cost = 0_u32;
        self.outbound.parse(bytes, |event| match event {
            FrameEvent::Header(H2FrameHeader { kind: DATA, len, .. }) => {
                earned = earned.saturating_add(DATA_CREDIT + len / BYTES_PER_CREDIT)
            }
            FrameEvent::Header(H2FrameHeader { kind: HEADERS, .. }) => earned = earned.saturating_add(RESPONSE_CREDIT),
            // The server resets a stream after a client error, so the reset reduces the client's credit.
            FrameEvent::Header(H2FrameHeader { kind: RST_STREAM, .. }) => cost = cost.saturating_add(RESET_COST),
            FrameEvent::Header(_) | FrameEvent::Payload(..) => {}
        });
        self.credit = self.credit.saturating_add(earned).min(CREDIT_MAX).saturating_sub(cost);
    }

    /// Returns the state after the bytes that have been received so far.
    #[must_use]
    pub const fn inbound_state(&self) -> InboundState {
        let FrameParser { kind, len, remaining, .. } = self.inbound;
        // A frame counts only as it arrives, or a few headers could fill the budget.
        let awaited_bytes = if kind == PING { 0 } else { remaining as usize };
        InboundState {
            in_header_block: self.in_header_block || (remaining > 0 && matches!(kind, HEADERS | CONTINUATION)),
            partial_frame_bytes: if remaining == 0 { 0 } else { (len - remaining) as usize },
            retainable_bytes: self.retainable_bytes - awaited_bytes,
        }
    }

    fn try_spend(&mut self, cost: u32, now: u32) -> bool {
        let secs = now.saturating_sub(self.credited_at);
        self.credited_at = now;
        self.credit = self.credit.saturating_add(secs.saturating_mul(CREDIT_PER_SEC)).min(CREDIT_MAX);
        match self.credit.checked_sub(cost) {
            Some(remaining) => {
                self.credit = remaining;
                true
            }
            None => false,
        }
    }
}

/// Returns the credit that a client frame costs. One unit is about a microsecond of work.
const fn cost_of(head: H2FrameHeader, open: u32) -> u32 {
    match head.kind {
        DATA if head.len >= TINY_DATA_BYTES || head.flags & END_STREAM != 0 => 0,
        DATA if head.len > 0 => TINY_DATA_COST,
        DATA => EMPTY_FRAME_COST,
        // A request justifies its own work, and the advertised stream limit bounds the requests.
        HEADERS => 0,
        CONTINUATION => EMPTY_FRAME_COST,
        RST_STREAM => RESET_COST,
        // A change of the initial window size touches every stream.
        SETTINGS => 2 + open / STREAMS_PER_CREDIT,
        // PRIORITY, PING, GOAWAY, WINDOW_UPDATE and unknown types.
        _ => 1,
    }
}

/// Incremental frame parser for one direction.
#[derive(Debug)]
struct FrameParser {
    kind: u8,
    /// Payload bytes of the current frame.
    len: u32,
    /// Remaining payload bytes of the current frame.
    remaining: u32,
    /// The first part of a frame header that spans two chunks.
    head: [u8; HEAD_BYTES],
    head_len: u8,
}

/// An event from the frame parser.
enum FrameEvent {
    /// A complete frame header.
    Header(H2FrameHeader),
    /// A frame type and a number of payload bytes.
    Payload(u8, u32),
}

#[derive(Clone, Copy)]
struct H2FrameHeader {
    len: u32,
    kind: u8,
    flags: u8,
}

impl FrameParser {
    /// Creates a parser at a frame boundary.
    const fn new() -> Self {
        Self { kind: 0, len: 0, remaining: 0, head: [0; HEAD_BYTES], head_len: 0 }
    }

    fn parse(&mut self, mut bytes: &[u8], mut on_event: impl FnMut(FrameEvent)) {
        while !bytes.is_empty() {
            if self.remaining > 0 {
                let len = u32::try_from(bytes.len()).map_or(self.remaining, |len| len.min(self.remaining));
                on_event(FrameEvent::Payload(self.kind, len));
                self.remaining -= len;
                bytes = &bytes[len as usize..];
                continue;
            }
            let filled = usize::from(self.head_len);
            let head = if filled == 0
                && let Some((header_bytes, rest)) = bytes.split_first_chunk()
            {
                bytes = rest;
                H2FrameHeader::read(header_bytes)
            } else {
                let len = bytes.len().min(HEAD_BYTES - filled);
                self.head[filled..filled + len].copy_from_slice(&bytes[..len]);
                bytes = &bytes[len..];
                if filled + len < HEAD_BYTES {
                    self.head_len += u8::try_from(len).expect("shorter than a frame header");
                    return;
                }
                self.head_len = 0;
                H2FrameHeader::read(&self.head)
            };
            self.kind = head.kind;
            self.len = head.len;
            self.remaining = head.len;
            on_event(FrameEvent::Header(head));
        }
    }
}

impl H2FrameHeader {
    const fn read(bytes: &[u8; HEAD_BYTES]) -> Self {
        Self { len: u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]), kind: bytes[3], flags: bytes[4] }
    }
}

/// Memory that h2 uses per frame in addition to the payload: an event of about 270 B, in a slab that grows by doubling.
pub(crate) const FRAME_OVERHEAD_BYTES: usize = 640;
/// Size of a frame header: length (3 bytes), type, flags and stream ID (4 bytes).
const HEAD_BYTES: usize = 9;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Maximum credit: 16,384 PINGs, 4,096 cancelled requests, or 63 window changes with 512 open streams.
const CREDIT_MAX: u32 = 16_384;
/// Credit granted per second. Keep-alive needs only one PING every few seconds.
const CREDIT_PER_SEC: u32 = 4096;
/// Credit per DATA frame sent. Covers two WINDOW_UPDATEs and a PING for bandwidth estimation.
const DATA_CREDIT: u32 = 3;
/// Bytes of DATA sent per extra unit of credit. Some clients send a WINDOW_UPDATE for each small read.
const BYTES_PER_CREDIT: u32 = 1024;
/// Credit per response head, so that the client can cancel the response.
const RESPONSE_CREDIT: u32 = 4;
/// Cost of a reset, because a cancelled request is wasted work.
const RESET_COST: u32 = 4;
/// A DATA frame below this size occupies many times its size in memory. The trailing fragments of gRPC and s2s frames
/// that are sent alone are longer.
const TINY_DATA_BYTES: u32 = 4;
const TINY_DATA_COST: u32 = 1;
/// Cost of a frame without useful content.
const EMPTY_FRAME_COST: u32 = 4;
/// Number of open streams that add one unit to the cost of a SETTINGS frame.
const STREAMS_PER_CREDIT: u32 = 2;

#[cfg(test)]
#[path = "h2_flood_guard_tests.rs"]
mod tests;
