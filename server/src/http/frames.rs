//! HTTP/2 flood protection, for example against rapid reset and PING floods.
//!
//! The meter parses frame headers in both directions without copying. Control frames from the client spend credit,
//! which is earned over time and by responses. The meter also reports how much request data arrived. It performs no
//! I/O: `MonitoredSocket` feeds it and closes the connection.
//!
//! The results do not depend on how the bytes are split into chunks. The work is constant per frame and chunk.

/// Tracks the frames of one connection in both directions.
#[derive(Debug)]
pub(crate) struct FrameMeter {
    came: Follower,
    went: Follower,
    /// Remaining credit for control frames.
    credit: u32,
    /// The second up to which time-based credit has been granted.
    credited_at: u32,
    /// True while a header block is incomplete.
    in_block: bool,
}

/// Counts of the frames in one received chunk.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Came {
    /// Frames whose header is complete.
    pub(crate) frames: u32,
    /// Non-empty DATA frames.
    pub(crate) data_frames: u32,
    /// Bytes of DATA payload, including padding.
    pub(crate) data_bytes: u32,
    /// Bytes of header blocks.
    pub(crate) head_bytes: u32,
}

/// The client sent more control frames than its requests and responses justify.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Flood;

impl FrameMeter {
    /// Creates a meter for a connection whose preface has been received and on which nothing has been sent. `now` is in
    /// seconds.
    #[must_use]
    pub(crate) const fn new(now: u32) -> Self {
        Self { came: Follower::new(), went: Follower::new(), credit: CREDIT_MAX, credited_at: now, in_block: false }
    }

    /// Processes `bytes` from a client that has `open` open requests.
    ///
    /// # Errors
    /// Fails if the client has run out of credit. The caller must not process these bytes.
    pub(crate) fn came(&mut self, bytes: &[u8], now: u32, open: u32) -> Result<Came, Flood> {
        let mut came = Came::default();
        let mut cost = 0_u32;
        let in_block = &mut self.in_block;
        self.came.follow(bytes, |part| match part {
            Part::Head(head) => {
                came.frames += 1;
                cost = cost.saturating_add(cost_of(head, open));
                match head.kind {
                    DATA if head.len > 0 => came.data_frames += 1,
                    HEADERS | CONTINUATION => *in_block = head.flags & END_HEADERS == 0,
                    _ => {}
                }
            }
            Part::Payload(DATA, len) => came.data_bytes += len,
            Part::Payload(HEADERS | CONTINUATION, len) => came.head_bytes += len,
            Part::Payload(..) => {}
        });
        if cost > 0 && !self.pays(cost, now) {
            return Err(Flood);
        }
        Ok(came)
    }

    /// Processes `bytes` that the server has sent.
    pub(crate) fn went(&mut self, bytes: &[u8]) {
        let (mut earned, mut cost) = (0_u32, 0_u32);
        self.went.follow(bytes, |part| match part {
            Part::Head(Head { kind: DATA, len, .. }) => {
                earned = earned.saturating_add(DATA_EARNS + len / BYTES_PER_CREDIT)
            }
            Part::Head(Head { kind: HEADERS, .. }) => earned = earned.saturating_add(ANSWER_EARNS),
            // The server resets a stream after a client error, so the reset reduces the client's credit.
            Part::Head(Head { kind: RST_STREAM, .. }) => cost = cost.saturating_add(RESET_COSTS),
            Part::Head(_) | Part::Payload(..) => {}
        });
        self.credit = self.credit.saturating_add(earned).min(CREDIT_MAX).saturating_sub(cost);
    }

    /// Returns true while the header block of a request is incomplete.
    #[must_use]
    pub(crate) const fn in_block(&self) -> bool {
        self.in_block
    }

    fn pays(&mut self, cost: u32, now: u32) -> bool {
        let secs = now.saturating_sub(self.credited_at);
        self.credited_at = now;
        self.credit = self.credit.saturating_add(secs.saturating_mul(CREDIT_PER_SEC)).min(CREDIT_MAX);
        match self.credit.checked_sub(cost) {
            Some(left) => {
                self.credit = left;
                true
            }
            None => false,
        }
    }
}

/// Returns the credit that a client frame costs. One unit is about a microsecond of work.
const fn cost_of(head: Head, open: u32) -> u32 {
    match head.kind {
        DATA if head.len >= CRUMB_BYTES || head.flags & END_STREAM != 0 => 0,
        DATA if head.len > 0 => CRUMB_COSTS,
        DATA => EMPTY_COSTS,
        // A request justifies its own work, and the advertised stream limit bounds the requests.
        HEADERS => 0,
        CONTINUATION => EMPTY_COSTS,
        RST_STREAM => RESET_COSTS,
        // A change of the initial window size touches every stream.
        SETTINGS => 2 + open / STREAMS_PER_CREDIT,
        // PRIORITY, PING, GOAWAY, WINDOW_UPDATE and unknown types.
        _ => 1,
    }
}

/// Incremental frame parser for one direction.
#[derive(Debug)]
struct Follower {
    kind: u8,
    /// Remaining payload bytes of the current frame.
    left: u32,
    /// The first part of a frame header that spans two chunks.
    head: [u8; HEAD_BYTES],
    head_len: u8,
}

/// An event from the frame parser.
enum Part {
    /// A complete frame header.
    Head(Head),
    /// A frame type and a number of payload bytes.
    Payload(u8, u32),
}

#[derive(Clone, Copy)]
struct Head {
    len: u32,
    kind: u8,
    flags: u8,
}

impl Follower {
    /// Creates a parser at a frame boundary.
    const fn new() -> Self {
        Self { kind: 0, left: 0, head: [0; HEAD_BYTES], head_len: 0 }
    }

    fn follow(&mut self, mut bytes: &[u8], mut met: impl FnMut(Part)) {
        while !bytes.is_empty() {
            if self.left > 0 {
                let len = u32::try_from(bytes.len()).map_or(self.left, |len| len.min(self.left));
                met(Part::Payload(self.kind, len));
                self.left -= len;
                bytes = &bytes[len as usize..];
                continue;
            }
            let filled = usize::from(self.head_len);
            let head = if filled == 0
                && let Some((whole, rest)) = bytes.split_first_chunk()
            {
                bytes = rest;
                Head::read(whole)
            } else {
                let len = bytes.len().min(HEAD_BYTES - filled);
                self.head[filled..filled + len].copy_from_slice(&bytes[..len]);
                bytes = &bytes[len..];
                if filled + len < HEAD_BYTES {
                    self.head_len += u8::try_from(len).expect("shorter than a frame header");
                    return;
                }
                self.head_len = 0;
                Head::read(&self.head)
            };
            (self.kind, self.left) = (head.kind, head.len);
            met(Part::Head(head));
        }
    }
}

impl Head {
    const fn read(bytes: &[u8; HEAD_BYTES]) -> Self {
        Self { len: u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]), kind: bytes[3], flags: bytes[4] }
    }
}

/// Size of a frame header: length (3 bytes), type, flags and stream ID (4 bytes).
const HEAD_BYTES: usize = 9;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Maximum credit: 16,384 PINGs, 4,096 cancelled requests, or 63 window changes with 512 open streams.
const CREDIT_MAX: u32 = 16_384;
/// Credit granted per second. Keep-alive needs only one PING every few seconds.
const CREDIT_PER_SEC: u32 = 4096;
/// Credit per DATA frame sent. Covers two WINDOW_UPDATEs and a PING for bandwidth estimation.
const DATA_EARNS: u32 = 3;
/// Bytes of DATA sent per extra unit of credit. Some clients send a WINDOW_UPDATE for each small read.
const BYTES_PER_CREDIT: u32 = 1024;
/// Credit per response head, so that the client can cancel the response.
const ANSWER_EARNS: u32 = 4;
/// Cost of a reset, because a cancelled request is wasted work.
const RESET_COSTS: u32 = 4;
/// A DATA frame below this size occupies many times its size in memory. The trailing fragments of gRPC and s2s frames
/// that are sent alone are longer.
const CRUMB_BYTES: u32 = 4;
const CRUMB_COSTS: u32 = 1;
/// Cost of a frame without useful content.
const EMPTY_COSTS: u32 = 4;
/// Number of open streams that add one unit to the cost of a SETTINGS frame.
const STREAMS_PER_CREDIT: u32 = 2;

#[cfg(test)]
#[path = "frames_tests.rs"]
mod tests;
