//! What another node may send over a link: it is refused, or means something that is the same when it is sent on.

use bytes::Bytes;
use engine::wire::{Line, Parcel, Terse};

/// The input is one message, without its frame.
pub fn peers(input: &[u8]) {
    let _ = Terse::default().restore(input);
    let Ok(line) = Line::unpack(&Bytes::copy_from_slice(input)) else { return };
    let packed = bytes_of(&line);
    let again = Line::unpack(&packed).expect("what was understood can be said");
    assert_eq!(bytes_of(&again), packed);
    let Parcel { head, payload } = line.pack();
    if let Some(short) = Terse::default().shorten(&head, &payload) {
        assert_eq!(Terse::default().restore(&short).as_deref(), Ok(&packed[..]));
    }
}

fn bytes_of(line: &Line) -> Bytes {
    let Parcel { head, payload } = line.pack();
    [head, payload.concat()].concat().into()
}
