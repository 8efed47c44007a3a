//! Fuzzes protobuf request messages and the decoding of stored records.

use api::{Format, json, proto};
use bytes::Bytes;
use model::stored::StoredRecords;

use crate::round_trip::check_input;

/// Decodes the input as every kind of message, and checks that decoded values survive a round trip.
pub fn protobuf(input: &[u8]) {
    if let Ok((batch, conditions)) = proto::append_input(Bytes::copy_from_slice(input)) {
        check_input(&batch, &conditions);
    }
    if let Ok(ack) = proto::decode_append_ack(input) {
        assert_eq!(proto::decode_append_ack(&proto::append_ack(&ack)), Ok(ack));
    }
    if let Ok(response) = proto::decode_read_batch(input) {
        for record in response.records.map_while(Result::ok) {
            record.headers().for_each(drop);
            let _ = record.command();
        }
    }
    let is_intact = StoredRecords::new(input).all(|record| record.is_ok());
    for format in [Format::Raw, Format::Base64] {
        assert_eq!(
            json::read_batch(&[input], None, format).is_ok(),
            is_intact,
            "corruption is reported, never encoded"
        );
    }
}
