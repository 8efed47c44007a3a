//! Tests of the frame meter, with fixed cases and with arbitrary chunk boundaries.

use proptest::prelude::*;

use super::*;

const WINDOW_UPDATE: u8 = 8;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("a frame").to_be_bytes();
    [&len[1..], &[kind, flags], &1_u32.to_be_bytes(), payload].concat()
}

fn new_meter() -> FrameMeter {
    FrameMeter::new(0)
}

/// Returns how many times the meter accepts `bytes` in a row, with `open` open requests.
fn accepted_count(meter: &mut FrameMeter, bytes: &[u8], now: u32, open: u32) -> u32 {
    (0..1 << 20).find(|_| meter.on_received(bytes, now, open).is_err()).expect("a flood")
}

#[test]
fn received_frames_are_counted_by_type() {
    let mut meter = new_meter();
    let bytes = [
        frame(SETTINGS, 0, &[0; 6]),
        frame(HEADERS, 0, &[0; 40]),
        frame(CONTINUATION, END_HEADERS, &[0; 2]),
        frame(DATA, 0, &[0; 100]),
        frame(DATA, END_STREAM, &[]),
    ]
    .concat();
    let received = meter.on_received(&bytes, 0, 0);
    assert_eq!(received, Ok(ReceivedFrames { frames: 5, data_frames: 1, data_bytes: 100, head_bytes: 42 }));
}

#[test]
fn all_frames_except_pings_are_retainable() {
    let mut meter = new_meter();
    let bytes = [frame(HEADERS, END_HEADERS, &[0; 40]), frame(PING, 0, &[0; 8]), frame(0x77, 0, &[0; 100])].concat();
    meter.on_received(&bytes, 0, 0).expect("no flood");
    assert_eq!(meter.inbound_state().retainable_bytes, 140 + 2 * FRAME_OVERHEAD_BYTES);
    meter.on_received(&frame(DATA, 0, &[0; 1000])[..HEAD_BYTES + 1], 0, 0).expect("no flood");
    assert_eq!(meter.inbound_state().retainable_bytes, 141 + 3 * FRAME_OVERHEAD_BYTES, "only what has arrived counts");
}

#[test]
fn header_block_is_open_until_its_last_byte() {
    let mut meter = new_meter();
    let bytes = frame(HEADERS, END_HEADERS, b"abc");
    let (start, end) = bytes.split_at(bytes.len() - 1);
    meter.on_received(start, 0, 0).expect("no flood");
    assert_eq!((meter.inbound_state().in_header_block, meter.inbound_state().partial_frame_bytes), (true, 2));
    meter.on_received(end, 0, 0).expect("no flood");
    assert_eq!((meter.inbound_state().in_header_block, meter.inbound_state().partial_frame_bytes), (false, 0));
}

#[test]
fn header_block_is_open_until_end_headers() {
    let mut meter = new_meter();
    for (kind, flags, open) in
        [(HEADERS, 0, true), (CONTINUATION, 0, true), (CONTINUATION, END_HEADERS, false), (HEADERS, END_HEADERS, false)]
    {
        meter.on_received(&frame(kind, flags, b"x"), 0, 0).expect("no flood");
        assert_eq!(meter.inbound_state().in_header_block, open);
    }
}

#[test]
fn floods_are_rejected_but_keep_alive_is_not() {
    assert_eq!(accepted_count(&mut new_meter(), &frame(PING, 0, &[0; 8]), 0, 0), CREDIT_MAX);
    assert_eq!(accepted_count(&mut new_meter(), &frame(RST_STREAM, 0, &[0; 4]), 0, 0), CREDIT_MAX / RESET_COST);
    assert_eq!(accepted_count(&mut new_meter(), &frame(DATA, 0, &[]), 0, 0), CREDIT_MAX / EMPTY_FRAME_COST);
    assert_eq!(accepted_count(&mut new_meter(), &frame(SETTINGS, 0, &[0; 6]), 0, 0), CREDIT_MAX / 2);
    assert_eq!(accepted_count(&mut new_meter(), &frame(SETTINGS, 0, &[0; 6]), 0, 512), 63);
    assert_eq!(
        accepted_count(&mut new_meter(), &frame(200, 0, &[]), 0, 0),
        CREDIT_MAX,
        "unknown frame types cost credit too"
    );
    let mut steady = new_meter();
    for second in 0..1000 {
        for _ in 0..CREDIT_PER_SEC {
            steady.on_received(&frame(PING, 0, &[0; 8]), second, 100).expect("within the per-second credit");
        }
    }
}

#[test]
fn sent_data_earns_credit_for_control_frames() {
    let mut meter = new_meter();
    let updates =
        [frame(WINDOW_UPDATE, 0, &[0; 4]), frame(WINDOW_UPDATE, 0, &[0; 4]), frame(PING, 0, &[0; 8])].concat();
    for _ in 0..100_000 {
        meter.on_sent(&frame(DATA, 0, b"a small one"));
        meter.on_received(&updates, 0, 10).expect("three control frames per DATA frame");
    }
    let update = frame(WINDOW_UPDATE, 0, &[0; 4]);
    for _ in 0..1000 {
        meter.on_sent(&frame(DATA, 0, &[0; 64 << 10]));
        for _ in 0..64 {
            meter.on_received(&update, 0, 10).expect("one for each KiB");
        }
    }
}

#[test]
fn requests_with_a_response_may_be_cancelled() {
    let mut meter = new_meter();
    for _ in 0..100_000 {
        meter.on_received(&frame(HEADERS, END_HEADERS, b"head"), 0, 1).expect("a request");
        meter.on_sent(&frame(HEADERS, END_HEADERS, b"response"));
        meter.on_received(&frame(RST_STREAM, 0, &[0; 4]), 0, 1).expect("the response earned the credit");
    }
    assert!(
        accepted_count(
            &mut meter,
            &[frame(HEADERS, END_HEADERS, b"head"), frame(RST_STREAM, 0, &[0; 4])].concat(),
            0,
            1
        ) <= 4096
    );
}

#[test]
fn streams_that_the_server_has_to_reset_cost_as_well() {
    let mut meter = new_meter();
    for _ in 0..CREDIT_MAX / RESET_COST {
        meter.on_sent(&frame(RST_STREAM, 0, &[0; 4]));
    }
    assert_eq!(meter.on_received(&frame(PING, 0, &[0; 8]), 0, 0), Err(FrameFlood));
}

proptest! {
    #[test]
    fn chunk_boundaries_do_not_affect_the_result(
        frames in prop::collection::vec((0_u8..12, any::<u8>(), 0_usize..300), 0..40),
        cuts in prop::collection::vec(1_usize..40, 1..20),
    ) {
        let bytes: Vec<_> =
            frames.iter().flat_map(|(kind, flags, len)| frame(*kind, *flags, &vec![*kind; *len])).collect();
        let mut whole = new_meter();
        let mut split = new_meter();
        let expected = whole.on_received(&bytes, 0, 3).expect("no flood");
        let mut sum = ReceivedFrames::default();
        let mut rest = &bytes[..];
        let mut sizes = cuts.iter().cycle();
        while !rest.is_empty() {
            let (piece, remainder) = rest.split_at(rest.len().min(*sizes.next().expect("a cycle")));
            let received = split.on_received(piece, 0, 3).expect("no flood");
            sum = ReceivedFrames {
                frames: sum.frames + received.frames,
                data_frames: sum.data_frames + received.data_frames,
                data_bytes: sum.data_bytes + received.data_bytes,
                head_bytes: sum.head_bytes + received.head_bytes,
            };
            rest = remainder;
        }
        prop_assert_eq!(sum, expected);
        prop_assert_eq!((split.credit, split.in_header_block), (whole.credit, whole.in_header_block));
        prop_assert_eq!(usize::try_from(expected.frames).expect("few"), frames.len());
    }
}
