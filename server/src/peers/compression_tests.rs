//! Tests from outbox to inbox: messages arrive unchanged, are compressed as configured, and are validated on receipt.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::peers::frame::LINE_BYTES_MAX;
use crate::peers::inbox::Inbox;
use crate::peers::outbox::Outbox;
use crate::peers::traffic::Sent;

/// Sends messages to a receiver that pauses before each one. Returns the number of bytes on the wire.
async fn carry(setting: PeerCompression, messages: &[Vec<u8>], pause: Duration) -> u64 {
    let sent = Arc::new(Sent::default());
    let outbox = Outbox::new(setting, Arc::clone(&sent));
    outbox.connected(true);
    let (near, far) = tokio::io::duplex(1 << 10);
    let mut inbox = Inbox::new(far);
    for message in messages {
        let (head, record) = message.split_at(message.len() / 3);
        outbox.post(Parcel { head: head.to_vec(), payload: vec![Bytes::copy_from_slice(record)] });
    }
    let plain_bytes = messages.iter().map(|message| message.len() as u64).sum::<u64>();
    let hearing = async {
        for message in messages {
            tokio::time::sleep(pause).await;
            assert_eq!(inbox.next().await.expect("a message").as_deref(), Some(&message[..]));
        }
        // The last message is counted once its write returns, which may be after it was received.
        for _ in 0..1000 {
            if sent.plain_bytes.get() >= plain_bytes {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        ended = outbox.write_to(near, None) => panic!("{ended:?}"),
        () = hearing => {}
    }
    assert_eq!(sent.plain_bytes.get(), plain_bytes);
    sent.bytes.get()
}

fn text(bytes: usize) -> Vec<u8> {
    (0..).flat_map(|number| format!("record {number} of a log; ").into_bytes()).take(bytes).collect()
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut lot = 1_u64;
    let mut next = || {
        lot = lot.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        lot.to_be_bytes()[0]
    };
    (0..bytes).map(|_| next()).collect()
}

#[tokio::test]
async fn large_messages_become_smaller_where_that_is_asked_for() {
    let messages = [100, LARGE_BYTES_MIN, AT_ONCE_BYTES_MAX + 1, 1 << 20, 200].map(text);
    let plain_bytes = messages.iter().map(|message| message.len() as u64).sum::<u64>();
    assert!(carry(PeerCompression::Always, &messages, Duration::ZERO).await < plain_bytes / 4);
    assert_eq!(carry(PeerCompression::Never, &messages, Duration::ZERO).await, plain_bytes);
    let small = vec![text(LARGE_BYTES_MIN - 1); 3];
    assert_eq!(carry(PeerCompression::Always, &small, Duration::ZERO).await, 3 * (LARGE_BYTES_MIN as u64 - 1));
    assert_eq!(carry(PeerCompression::Always, &[noise(100_000), noise(5000)], Duration::ZERO).await, 105_000);
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_is_noticed() {
    let messages = vec![text(AT_ONCE_BYTES_MAX); 40];
    let plain_bytes = 40 * AT_ONCE_BYTES_MAX as u64;
    assert!(carry(PeerCompression::Auto, &messages, Duration::from_millis(20)).await < plain_bytes / 2);
    assert_eq!(carry(PeerCompression::Auto, &messages, Duration::ZERO).await, plain_bytes);
}

#[test]
fn what_does_not_get_smaller_is_tried_less_and_less() {
    let mut thrift = Thrift::new(PeerCompression::Always);
    let now = Instant::now();
    let mut tried = |got_smaller| {
        (0..10_000).filter(|_| thrift.wants_smaller(now).then(|| thrift.tried(got_smaller)).is_some()).count()
    };
    assert!((80..=90).contains(&tried(false)));
    assert!(tried(true) > 9800, "once one gets smaller all are compressed again");
}

#[test]
fn a_slow_link_gets_less_to_carry() {
    let start = Instant::now();
    let mut thrift = Thrift::new(PeerCompression::Auto);
    let mut after = |pieces: usize, ms: u64, secs: u64| {
        let now = start + Duration::from_secs(secs);
        (0..pieces).for_each(|_| thrift.wrote(1 << 20, Duration::from_millis(ms), now));
        thrift.wants_smaller(now)
    };
    assert!(!after(0, 0, 0), "no measurement yet");
    assert!(!after(40, 8, 0), "the connection is fast");
    assert!(!after(2, 30, 0), "the sample is too small");
    assert!(after(1, 30, 0), "the connection is slow");
    assert!(after(40, 0, 4), "compression stays on although the load has dropped");
    assert!(!after(0, 0, 5), "the connection is measured again");
}

/// Returns the result of receiving one frame with these bytes.
async fn heard(form: Form, bytes: Vec<u8>) -> io::Result<Option<Bytes>> {
    let mut out = Vec::new();
    frame::write_as(&mut out, form, &Parcel { head: bytes, payload: Vec::new() }).await.expect("writing to a vector cannot fail");
    Inbox::new(&out[..]).next().await
}

#[tokio::test]
async fn more_than_a_message_may_have_does_not_come_out_of_one() {
    let packed = |bytes| Compressor::new(Compression::Zstd).compress(&[&vec![0; bytes]]).expect("zeros");
    let largest = heard(Form::Compressed, packed(LINE_BYTES_MAX)).await.expect("allowed");
    assert_eq!(largest.map(|bytes| bytes.len()), Some(LINE_BYTES_MAX));
    let bomb = packed(LINE_BYTES_MAX + 1);
    assert!(bomb.len() < 4096);
    assert!(heard(Form::Compressed, bomb).await.is_err());
    let mut damaged = packed(1 << 20);
    damaged.pop();
    assert!(heard(Form::Compressed, damaged).await.is_err());
}

proptest! {
    #[test]
    fn garbage_is_refused(bytes in prop::collection::vec(any::<u8>(), 0..200), keep in 0..2000_usize) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        // Try the garbage alone, after the zstd magic number, and after the start of a valid message.
        let mut cut = Compressor::new(Compression::Zstd).compress(&[&text(5000)]).expect("text");
        cut.truncate(keep);
        for begun in [&[][..], &[0x28, 0xb5, 0x2f, 0xfd], &cut] {
            let heard = runtime.block_on(heard(Form::Compressed, [begun, &bytes].concat()));
            // A message that decompresses to nothing is a keepalive, which the inbox skips.
            prop_assert!(heard.is_err() || heard.is_ok_and(|plain| plain.is_none_or(|plain| plain.len() <= LINE_BYTES_MAX)));
            let _ = runtime.block_on(Inbox::new(&bytes[..]).next());
        }
    }
}
