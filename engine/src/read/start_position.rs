//! Resolution of the start position of a read.

use model::{Position, Rejected};

use crate::event::ReadStart;
use crate::stream::skipped::SkippedRanges;

/// Returns the sequence number at which a read starts, and the timestamp to seek from there, if any.
pub(crate) fn resolve_start(
    start: ReadStart,
    tail: Position,
    skipped: &SkippedRanges,
    clamp: bool,
) -> Result<(u64, Option<u64>), Rejected> {
    match start {
        ReadStart::SeqNum(seq_num) if seq_num > tail.seq_num && !clamp => Err(Rejected::Unwritten(tail)),
        ReadStart::SeqNum(seq_num) => Ok((seq_num.min(tail.seq_num), None)),
        ReadStart::Timestamp(timestamp) if timestamp > tail.timestamp => {
            if clamp {
                Ok((tail.seq_num, None))
            } else {
                Err(Rejected::Unwritten(tail))
            }
        }
        ReadStart::Timestamp(timestamp) => Ok((0, Some(timestamp))),
        ReadStart::TailOffset(offset) => Ok((skipped.before_tail(tail.seq_num, offset), None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_positions_follow_the_s2_rules() {
        let tail = Position { seq_num: 10, timestamp: 500 };
        let unwritten = || Err(Rejected::Unwritten(tail));
        let skipped = SkippedRanges::default();
        let check = |start, clamp, expected| {
            assert_eq!(resolve_start(start, tail, &skipped, clamp), expected, "{start:?} {clamp}")
        };
        check(ReadStart::SeqNum(11), false, unwritten());
        check(ReadStart::SeqNum(11), true, Ok((10, None)));
        check(ReadStart::SeqNum(10), false, Ok((10, None)));
        check(ReadStart::Timestamp(501), false, unwritten());
        check(ReadStart::Timestamp(501), true, Ok((10, None)));
        check(ReadStart::Timestamp(500), false, Ok((0, Some(500))));
        check(ReadStart::TailOffset(3), false, Ok((7, None)));
        check(ReadStart::TailOffset(99), false, Ok((0, None)));
        check(ReadStart::TailOffset(0), false, Ok((10, None)));
    }
}
