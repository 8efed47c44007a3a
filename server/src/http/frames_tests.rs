//! Tests of the frame meter, with fixed cases and with arbitrary chunk boundaries.

use proptest::prelude::*;

use super::*;

const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("a frame").to_be_bytes();
    [&len[1..], &[kind, flags], &1_u32.to_be_bytes(), payload].concat()
}

fn begun() -> FrameMeter {
    FrameMeter::new(0)
}

/// Returns how many times the meter accepts `bytes` in a row, with `open` open requests.
fn taken(meter: &mut FrameMeter, bytes: &[u8], now: u32, open: u32) -> u32 {
    (0..1 << 20).find(|_| meter.came(bytes, now, open).is_err()).expect("a flood")
}

#[test]
fn what_came_is_told_by_what_it_is() {
    let mut meter = begun();
    let bytes = [
        frame(SETTINGS, 0, &[0; 6]),
        frame(HEADERS, 0, &[0; 40]),
        frame(CONTINUATION, END_HEADERS, &[0; 2]),
        frame(DATA, 0, &[0; 100]),
        frame(DATA, END_STREAM, &[]),
    ]
    .concat();
    let came = meter.came(&bytes, 0, 0);
    assert_eq!(came, Ok(Came { frames: 5, data_frames: 1, data_bytes: 100, head_bytes: 42 }));
}

#[test]
fn a_head_is_open_until_its_last_part() {
    let mut meter = begun();
    for (kind, flags, open) in
        [(HEADERS, 0, true), (CONTINUATION, 0, true), (CONTINUATION, END_HEADERS, false), (HEADERS, END_HEADERS, false)]
    {
        meter.came(&frame(kind, flags, b"x"), 0, 0).expect("no flood");
        assert_eq!(meter.in_block(), open);
    }
}

#[test]
fn each_flood_ends_and_keep_alive_does_not() {
    assert_eq!(taken(&mut begun(), &frame(PING, 0, &[0; 8]), 0, 0), CREDIT_MAX);
    assert_eq!(taken(&mut begun(), &frame(RST_STREAM, 0, &[0; 4]), 0, 0), CREDIT_MAX / RESET_COSTS);
    assert_eq!(taken(&mut begun(), &frame(DATA, 0, &[]), 0, 0), CREDIT_MAX / EMPTY_COSTS);
    assert_eq!(taken(&mut begun(), &frame(SETTINGS, 0, &[0; 6]), 0, 0), CREDIT_MAX / 2);
    assert_eq!(taken(&mut begun(), &frame(SETTINGS, 0, &[0; 6]), 0, 512), 63);
    assert_eq!(taken(&mut begun(), &frame(200, 0, &[]), 0, 0), CREDIT_MAX, "unknown frame types cost credit too");
    let mut patient = begun();
    for second in 0..1000 {
        for _ in 0..CREDIT_PER_SEC {
            patient.came(&frame(PING, 0, &[0; 8]), second, 100).expect("within the per-second credit");
        }
    }
}

#[test]
fn what_a_client_is_sent_explains_what_it_tells() {
    let mut meter = begun();
    let updates =
        [frame(WINDOW_UPDATE, 0, &[0; 4]), frame(WINDOW_UPDATE, 0, &[0; 4]), frame(PING, 0, &[0; 8])].concat();
    for _ in 0..100_000 {
        meter.went(&frame(DATA, 0, b"a small one"));
        meter.came(&updates, 0, 10).expect("three control frames per DATA frame");
    }
    let update = frame(WINDOW_UPDATE, 0, &[0; 4]);
    for _ in 0..1000 {
        meter.went(&frame(DATA, 0, &[0; 64 << 10]));
        for _ in 0..64 {
            meter.came(&update, 0, 10).expect("one for each KiB");
        }
    }
}

#[test]
fn requests_that_are_answered_may_be_cancelled() {
    let mut meter = begun();
    for _ in 0..100_000 {
        meter.came(&frame(HEADERS, END_HEADERS, b"head"), 0, 1).expect("a request");
        meter.went(&frame(HEADERS, END_HEADERS, b"response"));
        meter.came(&frame(RST_STREAM, 0, &[0; 4]), 0, 1).expect("the response earned the credit");
    }
    assert!(
        taken(&mut meter, &[frame(HEADERS, END_HEADERS, b"head"), frame(RST_STREAM, 0, &[0; 4])].concat(), 0, 1)
            <= 4096
    );
}

#[test]
fn streams_that_the_server_has_to_reset_cost_as_well() {
    let mut meter = begun();
    for _ in 0..CREDIT_MAX / RESET_COSTS {
        meter.went(&frame(RST_STREAM, 0, &[0; 4]));
    }
    assert_eq!(meter.came(&frame(PING, 0, &[0; 8]), 0, 0), Err(Flood));
}

proptest! {
    #[test]
    fn the_cut_into_pieces_makes_no_difference(
        frames in prop::collection::vec((0_u8..12, any::<u8>(), 0_usize..300), 0..40),
        cuts in prop::collection::vec(1_usize..40, 1..20),
    ) {
        let bytes: Vec<_> =
            frames.iter().flat_map(|(kind, flags, len)| frame(*kind, *flags, &vec![*kind; *len])).collect();
        let (mut whole, mut cut) = (begun(), begun());
        let expected = whole.came(&bytes, 0, 3).expect("no flood");
        let mut sum = Came::default();
        let (mut rest, mut sizes) = (&bytes[..], cuts.iter().cycle());
        while !rest.is_empty() {
            let (piece, behind) = rest.split_at(rest.len().min(*sizes.next().expect("a cycle")));
            let came = cut.came(piece, 0, 3).expect("no flood");
            sum = Came {
                frames: sum.frames + came.frames,
                data_frames: sum.data_frames + came.data_frames,
                data_bytes: sum.data_bytes + came.data_bytes,
                head_bytes: sum.head_bytes + came.head_bytes,
            };
            rest = behind;
        }
        prop_assert_eq!(sum, expected);
        prop_assert_eq!((cut.credit, cut.in_block), (whole.credit, whole.in_block));
        prop_assert_eq!(usize::try_from(expected.frames).expect("few"), frames.len());
    }
}
