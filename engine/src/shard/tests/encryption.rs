//! Tests that a shard accepts a batch only if it is encrypted with the stream's cipher.

use model::config::Cipher;
use model::{Batch, Failure, Rejected};

use crate::event::{Append, Op, Read, Reply, StreamSpec};
use crate::shard::test_harness::{Rig, append_op, batch, command, spec, target};

const CIPHERS: [Option<Cipher>; 3] = [None, Some(Cipher::Aegis256), Some(Cipher::Aes256Gcm)];

fn create(rig: &mut Rig, stream: &str, cipher: Option<Cipher>) {
    let spec = StreamSpec { cipher, ..spec() };
    rig.request(Op::CreateStream { target: target(stream), spec, request_key: None });
}

/// Returns the batch as a worker would encrypt it, using an identity cipher.
fn encrypted(batch: &Batch, cipher: Option<Cipher>) -> Batch {
    let Some(cipher) = cipher else { return batch.clone() };
    let envelope = |_: u32, plaintext: &[u8], out: &mut Vec<u8>| {
        out.extend_from_slice(plaintext);
        Ok::<(), ()>(())
    };
    model::encrypted::encrypt(batch, cipher, 0, envelope).expect("the identity cipher cannot fail")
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
    assert_eq!((read.cipher, read.batches[0].metered_bytes), (Some(Cipher::Aegis256.into()), 18));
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
