//! Tests from outbox to inbox: messages arrive unchanged, are compressed as configured, and are validated on receipt.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::frame::MESSAGE_BYTES_MAX;
use crate::inbox::Inbox;
use crate::outbox::Outbox;
use crate::traffic::SentCounters;

/// Sends messages to a receiver that pauses before each one. Returns the number of bytes on the wire.
async fn transmit(setting: PeerCompression, messages: &[Vec<u8>], pause: Duration) -> u64 {
    let sent = Arc::new(SentCounters::default());
    let outbox = Outbox::new(setting, Arc::clone(&sent), Arc::default());
    outbox.set_open();
    let (sender, receiver) = tokio::io::duplex(1 << 10);
    let mut inbox = Inbox::new(receiver);
    for message in messages {
        let (head, record) = message.split_at(message.len() / 3);
        outbox.enqueue(EncodedFrame { head: head.to_vec(), payload: vec![Bytes::copy_from_slice(record)] });
    }
    let uncompressed_bytes = messages.iter().map(|message| message.len() as u64).sum::<u64>();
    let receiving = async {
        for message in messages {
            tokio::time::sleep(pause).await;
            assert_eq!(inbox.next().await.expect("a message").as_deref(), Some(&message[..]));
        }
        // The last message is counted once its write returns, which may be after it was received.
        for _ in 0..1000 {
            if sent.uncompressed_bytes.get() >= uncompressed_bytes {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        ended = outbox.write_to(sender, None, None) => panic!("{ended:?}"),
        () = receiving => {}
    }
    assert_eq!(sent.uncompressed_bytes.get(), uncompressed_bytes);
    sent.bytes.get()
}

fn text(bytes: usize) -> Vec<u8> {
    (0..).flat_map(|number| format!("record {number} of a log; ").into_bytes()).take(bytes).collect()
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..bytes).map(|_| next()).collect()
}

#[tokio::test]
async fn large_messages_are_compressed_when_enabled() {
    let messages = [100, LARGE_BYTES_MIN, INLINE_BYTES_MAX + 1, 1 << 20, 200].map(text);
    let uncompressed_bytes = messages.iter().map(|message| message.len() as u64).sum::<u64>();
    assert!(transmit(PeerCompression::Always, &messages, Duration::ZERO).await < uncompressed_bytes / 4);
    assert_eq!(transmit(PeerCompression::Never, &messages, Duration::ZERO).await, uncompressed_bytes);
    let small = vec![text(LARGE_BYTES_MIN - 1); 3];
    assert_eq!(transmit(PeerCompression::Always, &small, Duration::ZERO).await, 3 * (LARGE_BYTES_MIN as u64 - 1));
    assert_eq!(transmit(PeerCompression::Always, &[noise(100_000), noise(5000)], Duration::ZERO).await, 105_000);
}

#[tokio::test(start_paused = true)]
async fn auto_compresses_only_on_a_slow_connection() {
    let messages = vec![text(INLINE_BYTES_MAX); 40];
    let uncompressed_bytes = 40 * INLINE_BYTES_MAX as u64;
    assert!(transmit(PeerCompression::Auto, &messages, Duration::from_millis(20)).await < uncompressed_bytes / 2);
    assert_eq!(transmit(PeerCompression::Auto, &messages, Duration::ZERO).await, uncompressed_bytes);
}

#[test]
fn compression_backs_off_on_incompressible_data() {
    let mut policy = CompressionPolicy::new(PeerCompression::Always);
    let now = Instant::now();
    let mut tried = |got_smaller| {
        (0..10_000)
            .filter(|_| policy.should_compress(now).then(|| policy.record_attempt(got_smaller)).is_some())
            .count()
    };
    assert!((80..=90).contains(&tried(false)));
    assert!(tried(true) > 9800, "once one gets smaller all are compressed again");
}

#[test]
fn auto_policy_follows_the_measured_throughput() {
    let start = Instant::now();
    let mut policy = CompressionPolicy::new(PeerCompression::Auto);
    let mut after = |pieces: usize, ms: u64, secs: u64| {
        let now = start + Duration::from_secs(secs);
        (0..pieces).for_each(|_| policy.record_write(1 << 20, Duration::from_millis(ms), now));
        policy.should_compress(now)
    };
    assert!(!after(0, 0, 0), "no measurement yet");
    assert!(!after(40, 8, 0), "the connection is fast");
    assert!(!after(2, 30, 0), "the sample is too small");
    assert!(after(1, 30, 0), "the connection is slow");
    assert!(after(40, 0, 4), "compression stays on although the load has dropped");
    assert!(!after(0, 0, 5), "the connection is measured again");
}

/// Returns the result of receiving one frame with these bytes.
async fn receive_frame(form: FrameEncoding, bytes: Vec<u8>) -> io::Result<Option<Bytes>> {
    let mut out = Vec::new();
    frame::write_as(&mut out, form, &EncodedFrame { head: bytes, payload: Vec::new() })
        .await
        .expect("writing to a vector cannot fail");
    Inbox::new(&out[..]).next().await
}

#[tokio::test]
async fn decompression_is_bounded_by_the_message_limit() {
    let packed = |bytes| Compressor::new(Compression::Zstd).compress(&[&vec![0; bytes]]).expect("zeros");
    let largest = receive_frame(FrameEncoding::Compressed, packed(MESSAGE_BYTES_MAX)).await.expect("allowed");
    assert_eq!(largest.map(|bytes| bytes.len()), Some(MESSAGE_BYTES_MAX));
    let bomb = packed(MESSAGE_BYTES_MAX + 1);
    assert!(bomb.len() < 4096);
    assert!(receive_frame(FrameEncoding::Compressed, bomb).await.is_err());
    let mut truncated = packed(1 << 20);
    truncated.pop();
    assert!(receive_frame(FrameEncoding::Compressed, truncated).await.is_err());
}

proptest! {
    #[test]
    fn garbage_is_rejected(bytes in prop::collection::vec(any::<u8>(), 0..200), keep in 0..2000_usize) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        // Try the garbage alone, after the zstd magic number, and after the start of a valid message.
        let mut truncated = Compressor::new(Compression::Zstd).compress(&[&text(5000)]).expect("text");
        truncated.truncate(keep);
        for prefix in [&[][..], &[0x28, 0xb5, 0x2f, 0xfd], &truncated] {
            let received = runtime.block_on(receive_frame(FrameEncoding::Compressed, [prefix, &bytes].concat()));
            // A message that decompresses to nothing is a keepalive, which the inbox skips.
            prop_assert!(received.is_err() || received.is_ok_and(|plain| plain.is_none_or(|plain| plain.len() <= MESSAGE_BYTES_MAX)));
            let _ = runtime.block_on(Inbox::new(&bytes[..]).next());
        }
    }
}
