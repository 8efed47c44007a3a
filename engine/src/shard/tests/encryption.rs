//! Tests that a shard accepts a batch only if it is encrypted with the stream's cipher and key.

use model::config::Cipher;
use model::key_check::{KeyCheck, KeyRule};
use model::{Batch, Failure, FeatureLevel, Rejected};

use super::stream_restore::row_of;
use crate::event::{Append, CipherSpec, Event, Op, Read, Reply, StreamSpec};
use crate::shard::test_harness::{Rig, append_op, batch, command, spec, target};
use crate::stream::checkpoint_row::round_trip_row;

const CIPHERS: [Option<Cipher>; 3] = [None, Some(Cipher::Aegis256), Some(Cipher::Aes256Gcm)];

fn create(rig: &mut Rig, stream: &str, cipher: Option<Cipher>) {
    let spec = StreamSpec { cipher: cipher.map(Into::into), ..spec() };
    rig.request(Op::CreateStream { target: target(stream), spec, request_key: None });
}

/// Returns the batch as a worker would encrypt it, using an identity cipher.
fn encrypted(batch: &Batch, cipher: Option<Cipher>) -> Batch {
    let Some(cipher) = cipher else { return batch.clone() };
    let envelope = |_: u32, plaintext: &[u8], out: &mut Vec<u8>| {
        out.extend_from_slice(plaintext);
        Ok::<(), ()>(())
    };
    let batch = model::encrypted::encrypt(batch, cipher, 0, envelope).expect("the identity cipher cannot fail");
    batch.with_key_check(Some(KeyCheck([0; 5])))
}

fn with_key(batch: &Batch, key: u8) -> Op {
    Op::Append(append_op("s", encrypted(batch, Some(Cipher::Aegis256)).with_key_check(Some(KeyCheck([key; 5])))))
}

/// Returns true if a record with this key is stored, and false if its key is rejected.
fn accepts_key(rig: &mut Rig, key: u8) -> bool {
    is_accepted(rig.request(with_key(&batch(&[b"x"]), key)))
}

fn is_accepted(reply: Reply) -> bool {
    assert!(matches!(reply, Reply::Appended(_) | Reply::Failed(Failure::Rejected(Rejected::WrongKey))), "{reply:?}");
    matches!(reply, Reply::Appended(_))
}

#[test]
fn only_the_first_of_two_racing_keys_is_accepted_also_after_a_restart() {
    let mut rig = Rig::new();
    create(&mut rig, "s", Some(Cipher::Aegis256));
    let requests = [1, 2].map(|key| rig.send(with_key(&batch(&[b"x"]), key)));
    assert!(rig.replies.is_empty(), "the rejection waits until the first key is durable");
    rig.settle();
    assert_eq!(requests.map(|it| is_accepted(rig.replies.remove(&it).expect("a reply was sent"))), [true, false]);

    let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact");
    assert_eq!([2, 1].map(|key| accepts_key(&mut rig, key)), [false, true]);
    assert_eq!(round_trip_row(&row_of(&rig, "s")).key_rule(), KeyRule::Only(KeyCheck([1; 5])));
}

#[test]
fn the_creation_of_an_encrypted_stream_waits_for_an_expected_level() {
    let mut rig = Rig::new();
    rig.shard.cx.feature_level = FeatureLevel::PREVIOUS;
    rig.step(Event::ExpectedLevel(FeatureLevel::LATEST));
    let spec = StreamSpec { cipher: Some(Cipher::Aegis256.into()), ..spec() };
    let creation = rig.send(Op::CreateStream { target: target("s"), spec, request_key: None });
    assert!(matches!(rig.append("plaintext", &[b"x"]), Reply::Appended(_)));
    assert!(!rig.replies.contains_key(&creation));
    rig.step(Event::FeatureLevel(FeatureLevel::LATEST));
    rig.settle();
    assert!(matches!(rig.replies.remove(&creation), Some(Reply::Stream(..))));
    assert_eq!([1, 2].map(|key| accepts_key(&mut rig, key)), [true, false]);
}

#[test]
fn commands_neither_set_nor_need_the_key() {
    let mut rig = Rig::new();
    create(&mut rig, "s", Some(Cipher::Aegis256));
    assert!(is_accepted(rig.request(with_key(&command("fence", b"a"), 2))));
    assert_eq!(round_trip_row(&row_of(&rig, "s")).key_rule(), KeyRule::First);
    assert!(accepts_key(&mut rig, 1));
    assert!(is_accepted(rig.request(with_key(&command("fence", b"b"), 2))));
    assert!(!accepts_key(&mut rig, 2));
}

#[test]
fn a_batch_without_a_check_value_is_returned_to_the_worker() {
    let mut rig = Rig::new();
    create(&mut rig, "s", Some(Cipher::Aegis256));
    let unchecked = encrypted(&batch(&[b"x"]), Some(Cipher::Aegis256)).with_key_check(None);
    let reply = rig.request(Op::Append(append_op("s", unchecked)));
    assert!(matches!(reply, Reply::CipherMismatch(_, Some(cipher)) if cipher.checks_key), "{reply:?}");
}

#[test]
fn a_stream_accepts_several_keys_if_its_basin_allows_them_or_if_it_predates_the_check() {
    let mut allowed = Rig::new();
    let cipher = Some(CipherSpec { cipher: Cipher::Aegis256, allows_multiple_keys: true });
    allowed.request(Op::CreateStream { target: target("s"), spec: StreamSpec { cipher, ..spec() }, request_key: None });

    let mut old = Rig::new();
    old.shard.cx.feature_level = FeatureLevel::PREVIOUS;
    create(&mut old, "s", Some(Cipher::Aegis256));
    old.step(Event::FeatureLevel(FeatureLevel::LATEST));

    for mut rig in [allowed, old] {
        assert_eq!([1, 2].map(|key| accepts_key(&mut rig, key)), [true, true]);
    }
}

#[test]
fn batch_with_another_cipher_is_rejected_without_effect() {
    for stream_cipher in CIPHERS {
        let mut rig = Rig::new();
        create(&mut rig, "s", stream_cipher);
        for (batch_cipher, bodies) in
            CIPHERS.into_iter().flat_map(|c| [(c, batch(&[b"x"])), (c, command("fence", b"t"))])
        {
            let before = rig.read_all("s", 0).len();
            let reply = rig.request(Op::Append(append_op("s", encrypted(&bodies, batch_cipher))));
            match reply {
                Reply::Appended(_) => assert_eq!(batch_cipher, stream_cipher),
                Reply::CipherMismatch(_, cipher) => {
                    assert!(cipher.map(|it| it.cipher) == stream_cipher && batch_cipher != stream_cipher)
                }
                other => panic!("{other:?}"),
            }
            assert_eq!(rig.read_all("s", 0).len(), before + usize::from(batch_cipher == stream_cipher));
        }
    }
}

#[test]
fn cipher_survives_restart_regardless_of_basin_config() {
    let mut rig = Rig::new();
    create(&mut rig, "s", Some(Cipher::Aegis256));
    assert!(matches!(
        rig.request(Op::Append(append_op("s", encrypted(&batch(&[b"a", b"b"]), Some(Cipher::Aegis256))))),
        Reply::Appended(a) if a.end.seq_num == 2
    ));
    let (mut rig, _) = Rig::recover(rig.disk).expect("the log is intact");
    // The basin's configuration has no cipher at this point.
    assert!(matches!(
        rig.request(Op::Append(append_op("s", batch(&[b"x"])))),
        Reply::CipherMismatch(_, Some(found)) if found.cipher == Cipher::Aegis256
    ));
    let read = rig.read("s", crate::event::ReadStart::SeqNum(0));
    let Reply::Read(read) = read else { panic!("{read:?}") };
    assert_eq!((read.cipher.map(|it| it.cipher), read.batches[0].metered_bytes), (Some(Cipher::Aegis256), 18));
}

#[test]
fn read_limits_count_plaintext_sizes() {
    let mut rig = Rig::new();
    create(&mut rig, "s", Some(Cipher::Aes256Gcm));
    let bodies: Vec<&[u8]> = vec![&[b'x'; 92]; 10];
    rig.request(Op::Append(append_op("s", encrypted(&batch(&bodies), Some(Cipher::Aes256Gcm)))));
    for (bytes, records) in [(99, 0), (100, 1), (350, 3), (1000, 10)] {
        let limits = crate::event::ReadLimits { bytes: Some(bytes), batches: 4, ..Default::default() };
        let start = crate::event::ReadStart::SeqNum(0);
        let read = Read { clamp: false, ..Read::new(target("s"), start, limits) };
        let Reply::Read(read) = rig.request(Op::Read(read)) else { panic!("expected a read reply") };
        assert_eq!(read.batches.iter().map(|b| b.records_count).sum::<u64>(), records, "{bytes}");
    }
}

#[test]
fn cipher_mismatch_poisons_the_session() {
    let mut rig = Rig::new();
    create(&mut rig, "s", Some(Cipher::Aegis256));
    let session = Some(crate::event::SessionId { worker: 0, number: 1 });
    let plaintext = Append { session, ..append_op("s", batch(&[b"x"])) };
    assert!(matches!(rig.request(Op::Append(plaintext)), Reply::CipherMismatch(..)));
    let next = Append { session, ..append_op("s", encrypted(&batch(&[b"x"]), Some(Cipher::Aegis256))) };
    assert!(matches!(rig.request(Op::Append(next)), Reply::Failed(Failure::Unavailable(_))));
    assert!(!matches!(rig.tail("s"), Reply::Failed(Failure::Rejected(Rejected::StreamNotFound(..)))));
}
