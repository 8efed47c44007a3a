//! The frames in a request of a stream's restore: their encoding, and their validation.
//!
//! A shard trusts the contents of a frame, but these come from a client. The worker therefore parses every record, as
//! it does for an append or a Produce request.

use bytes::Bytes;
use model::Position;
use model::kafka::BatchHeader;
use model::limits::{RECORD_METERED_BYTES_MAX, RECORD_STORED_BYTES_MAX};
use model::stored::{PayloadKind, StoredRecords};

use crate::compaction::frame_writer::APPEND_FRAMES_MAX;
use crate::format::extent::verify_frames_from;
use crate::format::frame::{FLAG_SPARSE, FrameHeader, FrameKind};

/// The maximum size of the frames in one request, in bytes. It fits the largest batch, and fits in an extent.
pub const FRAMES_BYTES_MAX: usize = (2 << 20) + (128 << 10);

/// The frames of a request while they are being validated.
#[derive(Debug)]
pub struct ReceivedFrames {
    frames: Vec<(FrameHeader, Bytes)>,
    valid_count: usize,
    is_encrypted: bool,
}

/// The reason why a request's frames are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFrames {
    /// The bytes are not a sequence of intact frames within the limits.
    #[error("the frames of the request are corrupt or too large")]
    Encoding,
    /// The frame at this sequence number does not match its header, or has a record that no client could append.
    #[error("the records at sequence number {0} are invalid")]
    Records(u64),
}

/// Appends frames to the body of a request.
pub fn encode_frames(frames: &[(FrameHeader, Bytes)], out: &mut Vec<u8>) {
    for (header, payload) in frames {
        out.extend_from_slice(&FrameHeader { payload_crc: crc32c::crc32c(payload), ..*header }.encode());
        out.extend_from_slice(payload);
    }
}

impl ReceivedFrames {
    /// Decodes the output of [`encode_frames`]. With `is_encrypted`, every data record must be encrypted, and
    /// otherwise none.
    ///
    /// # Errors
    ///
    /// [`InvalidFrames::Encoding`].
    pub fn decode(bytes: &Bytes, is_encrypted: bool) -> Result<Self, InvalidFrames> {
        let (frames, _) = verify_frames_from(bytes, 0).map_err(|_| InvalidFrames::Encoding)?;
        if bytes.len() > FRAMES_BYTES_MAX || !(1..=APPEND_FRAMES_MAX).contains(&frames.len()) {
            return Err(InvalidFrames::Encoding);
        }
        let frames = frames.into_iter().map(|(header, payload, _)| (header, bytes.slice_ref(payload))).collect();
        Ok(Self { frames, valid_count: 0, is_encrypted })
    }

    /// Validates further frames and sets their metered sizes. Decompression can take long, so one call ends after a
    /// few MiB of records.
    ///
    /// # Errors
    ///
    /// [`InvalidFrames::Records`].
    pub fn validate_more(mut self) -> Result<Self, InvalidFrames> {
        let mut work_bytes = 0;
        while work_bytes < WORK_BYTES_MAX
            && let Some((header, payload)) = self.frames.get_mut(self.valid_count)
        {
            let metered_bytes = measure(header, payload, self.is_encrypted);
            header.metered_bytes = metered_bytes.ok_or(InvalidFrames::Records(header.first_seq_num))?;
            work_bytes += u64::from(header.metered_bytes);
            self.valid_count += 1;
        }
        Ok(self)
    }

    /// Returns the frames once all are validated.
    #[must_use]
    pub fn valid_frames(&self) -> Option<&[(FrameHeader, Bytes)]> {
        (self.valid_count == self.frames.len()).then_some(self.frames.as_slice())
    }
}

/// Returns the metered size of a frame's records, or `None` if the frame is invalid.
fn measure(header: &FrameHeader, payload: &Bytes, is_encrypted: bool) -> Option<u32> {
    // Kafka's offsets are signed.
    i64::try_from(header.first_seq_num.checked_add(header.numbers_count.into())?).ok()?;
    if header.kind != FrameKind::Batch || header.flags != FLAG_SPARSE {
        return None;
    }
    match PayloadKind::try_from(header.payload_kind).ok()? {
        PayloadKind::Sequenced => measure_run(header, payload, is_encrypted),
        PayloadKind::Kafka => {
            let batch = BatchHeader::parse(payload).ok().filter(|_| !is_encrypted)?;
            let is_within = header.first_seq_num <= batch.base_offset
                && batch.end_offset() <= header.end_seq_num()
                && u64::try_from(batch.max_timestamp).unwrap_or(0) <= header.last_timestamp;
            records::validate_stored(payload).ok().filter(|_| is_within)
        }
    }
}

fn measure_run(header: &FrameHeader, run: &[u8], is_encrypted: bool) -> Option<u32> {
    let mut next = Position { seq_num: header.first_seq_num, timestamp: header.first_timestamp };
    let mut metered_bytes = 0;
    for record in StoredRecords::new(run) {
        let record = record.ok()?;
        let Position { seq_num, timestamp } = record.position;
        let is_valid = (next.seq_num..header.end_seq_num()).contains(&seq_num)
            && (next.timestamp..=header.last_timestamp).contains(&timestamp)
            && (record.encrypted.is_some() == is_encrypted || record.command().is_some())
            && record.metered_bytes <= RECORD_METERED_BYTES_MAX
            && (record.stored_bytes <= RECORD_STORED_BYTES_MAX || record.encrypted.is_some());
        if !is_valid {
            return None;
        }
        next = Position { seq_num: seq_num + 1, timestamp };
        metered_bytes += record.metered_bytes;
    }
    u32::try_from(metered_bytes).ok()
}

/// The metered bytes after which a call of [`ReceivedFrames::validate_more`] starts no further frame.
const WORK_BYTES_MAX: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use model::kafka::Compression;

    use super::*;
    use crate::read::test_frames::{Frame, kafka, plain, sparse};

    fn receive(frames: &[Frame], is_encrypted: bool) -> Result<Vec<u32>, InvalidFrames> {
        let mut body = Vec::new();
        encode_frames(frames, &mut body);
        let mut received = ReceivedFrames::decode(&body.into(), is_encrypted)?;
        loop {
            if let Some(frames) = received.valid_frames() {
                return Ok(frames.iter().map(|(header, _)| header.metered_bytes).collect());
            }
            received = received.validate_more()?;
        }
    }

    fn batch(numbers: std::ops::Range<u64>, body_bytes: usize) -> Frame {
        let (header, payload) = kafka(numbers, body_bytes, Compression::Zstd);
        (FrameHeader { flags: FLAG_SPARSE, ..header }, payload)
    }

    #[test]
    fn metered_sizes_come_from_the_records() {
        let mut frames = [sparse(0..9, &[2, 8], 10), sparse(9..20, &[], 10), batch(20..23, 10)];
        frames.iter_mut().for_each(|(header, _)| header.metered_bytes = 1);
        assert_eq!(receive(&frames, false), Ok(vec![36, 0, 54]));
    }

    #[test]
    fn a_header_must_describe_its_records() {
        let edits: [fn(&mut FrameHeader); 6] = [
            |header| header.first_seq_num += 1,
            |header| header.first_seq_num = u64::MAX,
            |header| header.numbers_count -= 1,
            |header| header.last_timestamp -= 1,
            |header| header.payload_kind ^= 3,
            |header| header.kind = FrameKind::Control,
        ];
        for (frame, edit) in [sparse(5..9, &[5, 8], 10), batch(5..9, 10)].iter().flat_map(|it| edits.map(|e| (it, e))) {
            let mut frame = frame.clone();
            edit(&mut frame.0);
            assert!(matches!(receive(&[frame], false), Err(InvalidFrames::Records(_))));
        }
    }

    #[test]
    fn frames_that_change_state_or_lack_encryption_or_order_are_rejected() {
        for frame in [plain(0..2, 10), kafka(0..2, 10, Compression::None), sparse(0..9, &[3, 2], 10)] {
            assert_eq!(receive(&[frame], false), Err(InvalidFrames::Records(0)));
        }
        for frame in [sparse(0..9, &[2], 10), batch(0..2, 10)] {
            assert_eq!(receive(&[frame], true), Err(InvalidFrames::Records(0)));
        }
        let too_many: Vec<_> = (0..=APPEND_FRAMES_MAX as u64).map(|first| sparse(first..first + 1, &[], 8)).collect();
        assert_eq!(receive(&too_many, false), Err(InvalidFrames::Encoding));
    }

    #[test]
    fn one_call_decompresses_a_bounded_amount() {
        let mut body = Vec::new();
        encode_frames(&[batch(0..5, 1_000_000), batch(5..6, 10)], &mut body);
        let received = ReceivedFrames::decode(&body.into(), false).unwrap().validate_more().unwrap();
        assert!(received.valid_frames().is_none());
        assert!(received.validate_more().unwrap().valid_frames().is_some());
    }
}
