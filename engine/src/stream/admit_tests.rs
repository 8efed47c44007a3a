//! Table tests of S2's rules for append conditions and timestamps.

use std::sync::Arc;

use bytes::Bytes;
use model::config::StreamConfig;
use model::record::{BatchBuilder, Span};
use model::{BasinId, StreamId, StreamName};

use super::*;
use crate::stream::skipped::SkipTime;
use crate::stream::state::Stream;

fn stream(config: StreamConfig) -> Stream {
    let config = Arc::new(config.resolve(&StreamConfig::default()));
    let mut stream = Stream::new(StreamId(1), BasinId(1), StreamName::try_from("s").expect("valid"), config, 0);
    stream.tail = Position { seq_num: 10, timestamp: 500 };
    stream.token = Some(FencingToken::try_from("me").expect("valid"));
    stream
}

fn batch(timestamps: &[Option<u64>]) -> Batch {
    let mut builder = BatchBuilder::new(Bytes::from_static(b"x"));
    for timestamp in timestamps {
        builder.push(*timestamp, Span::default(), Span::new(0, 1).expect("small")).expect("valid");
    }
    builder.finish().expect("valid")
}

const UNCONDITIONAL: AppendConditions<'_> = AppendConditions { match_seq_num: None, fencing_token: None };

/// Checks a script such as `client-prefer 1000: 700 - 900`. It gives the mode, the current time, and each record's
/// timestamp (`-` for none).
#[track_caller]
fn check_timestamps(script: &str, expected: &str) {
    let (setting, given) = script.split_once(": ").expect("a colon");
    let (mode, now_ms) = setting.rsplit_once(' ').expect("a time");
    let timestamping_mode = Some(match mode.trim_end_matches(" uncapped") {
        "client-prefer" => TimestampingMode::ClientPrefer,
        "client-require" => TimestampingMode::ClientRequire,
        "arrival" => TimestampingMode::Arrival,
        other => panic!("no mode {other}"),
    });
    let timestamping_uncapped = Some(mode.ends_with("uncapped"));
    let stream = stream(StreamConfig { timestamping_mode, timestamping_uncapped, ..StreamConfig::default() });
    let given: Vec<_> = given.split(' ').map(|t| t.parse().ok()).collect();
    let mut scratch = [0; BATCH_RECORDS_MAX];
    let got = match admit(
        StreamView::from_applied(&stream),
        &batch(&given),
        UNCONDITIONAL,
        now_ms.parse().expect("a number"),
        &mut scratch,
    ) {
        Ok(admitted) => {
            assert_eq!(admitted.first.timestamp, scratch[0]);
            assert_eq!(admitted.end.timestamp, scratch[given.len() - 1]);
            scratch[..given.len()].iter().map(u64::to_string).collect::<Vec<_>>().join(" ")
        }
        Err(rejected) => rejected.to_string(),
    };
    assert_eq!(got, expected, "{script}");
}

#[test]
fn timestamps_follow_their_mode() {
    check_timestamps("client-prefer 1000: 700 - 900", "700 1000 1000");
    check_timestamps("client-prefer 1000: 1 600 550", "500 600 600");
    check_timestamps("client-prefer 1000: 2000 700", "1000 1000");
    check_timestamps("client-prefer uncapped 1000: 2000 700 -", "2000 2000 2000");
    check_timestamps("client-require 1000: 700 800", "700 800");
    check_timestamps("client-require 1000: 700 -", "record timestamp was required but was missing");
    check_timestamps("arrival 1000: 700 - 2000", "1000 1000 1000");
    check_timestamps("arrival uncapped 1000: 2000", "1000");
    check_timestamps("arrival 400: -", "500");
}

fn try_admit(match_seq_num: Option<u64>, token: Option<&str>) -> Result<u64, Rejected> {
    let token = token.map(|t| FencingToken::try_from(t).expect("valid"));
    let conditions = AppendConditions { match_seq_num, fencing_token: token.as_ref() };
    let mut scratch = [0; BATCH_RECORDS_MAX];
    let stream = stream(StreamConfig::default());
    admit(StreamView::from_applied(&stream), &batch(&[None, None]), conditions, 1000, &mut scratch)
        .map(|a| a.end.seq_num)
}

#[test]
fn the_fencing_token_is_checked_before_the_sequence_number() {
    let mismatch = || Rejected::FencingTokenMismatch(FencingToken::try_from("me").expect("valid"));
    assert_eq!(try_admit(None, None), Ok(12), "fencing is cooperative");
    assert_eq!(try_admit(Some(10), Some("me")), Ok(12));
    assert_eq!(try_admit(Some(9), None), Err(Rejected::SeqNumMismatch(10)));
    assert_eq!(try_admit(Some(11), Some("me")), Err(Rejected::SeqNumMismatch(10)));
    assert_eq!(try_admit(Some(9), Some("you")), Err(mismatch()));
    assert_eq!(try_admit(None, Some("")), Err(mismatch()));
}

#[test]
fn a_stream_under_gcm_ends_before_its_nonces_repeat() {
    let end = 1 << 32;
    for (cipher, next, skipped_count, fits) in [
        (Some(Cipher::Aes256Gcm), end - 2, 0, true),
        (Some(Cipher::Aes256Gcm), end - 1, 0, false),
        (Some(Cipher::Aes256Gcm), 3 * end - 2, 2 * end, true),
        (Some(Cipher::Aes256Gcm), 3 * end - 1, 2 * end, false),
        (Some(Cipher::Aegis256), end, 0, true),
        (None, end, 0, true),
    ] {
        let mut stream = stream(StreamConfig::default());
        stream.cipher = cipher;
        stream.tail.seq_num = next;
        stream.skipped.push(5..5 + skipped_count, SkipTime { timestamp: 0, arrived_s: 0 });
        let admitted = admit(
            StreamView::from_applied(&stream),
            &batch(&[None, None]),
            UNCONDITIONAL,
            1000,
            &mut [0; BATCH_RECORDS_MAX],
        );
        match admitted {
            Ok(_) => assert!(fits, "{cipher:?} at {next}"),
            Err(Rejected::Invalid(_)) => assert!(!fits, "{cipher:?} at {next}"),
            Err(other) => panic!("{other}"),
        }
    }
}
