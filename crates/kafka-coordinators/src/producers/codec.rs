//! The encoding of a partition's producer state in the stream's row (docs/contributors/formats.md).
//!
//! The transactions follow the producers, behind a value that is no producer ID. A partition that has never had a
//! transaction omits them.

use bytes::{Buf, BufMut};

use super::Producers;
use super::aborted::{AbortedIndex, AbortedPage, decode_ranges, encode_ranges};
use super::producer::{LastMarker, Producer, RecentBatch};
use super::transactions::{OpenTransaction, Transactions};

impl Producers {
    /// Encodes the state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(8 + self.count() * size_of::<Producer>());
        out.put_u64_le(self.evicted_below);
        self.producers.iter().for_each(|producer| put_producer(&mut out, producer));
        if let Some(transactions) = &self.transactions {
            out.put_slice(TRANSACTIONS);
            self.producers.iter().for_each(|producer| put_last_marker(&mut out, producer));
            put_transactions(&mut out, transactions);
        }
        out
    }

    /// Decodes the result of [`Self::encode`]. Returns `None` if `bytes` are malformed.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut state = Self { evicted_below: bytes.try_get_u64_le().ok()?, ..Self::default() };
        while !bytes.is_empty() && !bytes.starts_with(TRANSACTIONS) {
            state.producers.push(Box::new(get_producer(&mut bytes)?));
        }
        state.producers.shrink_to_fit();
        if let Some(bytes) = bytes.strip_prefix(TRANSACTIONS) {
            state.decode_transactions(bytes)?;
        }
        state.producers.is_sorted_by(|a, b| a.id < b.id).then_some(state)
    }

    fn decode_transactions(&mut self, mut bytes: &[u8]) -> Option<()> {
        for producer in &mut self.producers {
            let kind = bytes.try_get_u8().ok()?;
            producer.is_in_doubt = kind & IN_DOUBT != 0;
            producer.last_marker = match kind & !IN_DOUBT {
                NO_MARKER => None,
                kind @ (MARKER | MARKER_OF_EARLIER_EPOCH) => {
                    let [number, offset] = get_numbers(&mut bytes)?;
                    Some(LastMarker { number, offset, ends_earlier_epoch: kind == MARKER_OF_EARLIER_EPOCH })
                }
                _ => return None,
            };
        }
        let transactions = get_transactions(bytes)?;
        for open in &transactions.open {
            let at = self.position(open.producer_id).ok()?;
            self.producers[at].open_offset = Some(open.first_offset);
        }
        self.transactions = Some(Box::new(transactions));
        Some(())
    }
}

fn put_producer(out: &mut Vec<u8>, producer: &Producer) {
    out.put_u64_le(producer.id);
    out.put_u16_le(producer.epoch);
    out.put_u32_le(producer.next_sequence);
    out.put_u32_le(producer.active_s);
    out.put_u8(producer.batches_count);
    for batch in producer.recent() {
        out.put_u32_le(batch.sequence);
        out.put_u32_le(batch.records_count);
        out.put_u64_le(batch.base_offset);
        out.put_i64_le(batch.max_timestamp);
    }
}

fn get_producer(bytes: &mut &[u8]) -> Option<Producer> {
    let mut producer = Producer::new(bytes.try_get_u64_le().ok()?);
    producer.epoch = bytes.try_get_u16_le().ok()?;
    producer.next_sequence = bytes.try_get_u32_le().ok()?;
    producer.active_s = bytes.try_get_u32_le().ok()?;
    producer.batches_count = bytes.try_get_u8().ok()?;
    for batch in producer.batches.get_mut(..producer.batches_count.into())? {
        *batch = RecentBatch {
            sequence: bytes.try_get_u32_le().ok()?,
            records_count: bytes.try_get_u32_le().ok()?,
            base_offset: bytes.try_get_u64_le().ok()?,
            max_timestamp: bytes.try_get_i64_le().ok()?,
        };
    }
    Some(producer)
}

fn put_last_marker(out: &mut Vec<u8>, producer: &Producer) {
    let flag = if producer.is_in_doubt { IN_DOUBT } else { 0 };
    let Some(LastMarker { number, offset, ends_earlier_epoch }) = producer.last_marker else {
        return out.put_u8(flag | NO_MARKER);
    };
    out.put_u8(flag | if ends_earlier_epoch { MARKER_OF_EARLIER_EPOCH } else { MARKER });
    put_numbers(out, [number, offset]);
}

fn put_transactions(out: &mut Vec<u8>, Transactions { open, aborted, evicted_markers_end }: &Transactions) {
    put_numbers(
        out,
        [*evicted_markers_end, open.len() as u64, aborted.pages.len() as u64, aborted.ranges.len() as u64],
    );
    for &OpenTransaction { producer_id, first_offset, started_s } in open {
        put_numbers(out, [producer_id, first_offset]);
        out.put_u32_le(started_s);
    }
    for &AbortedPage { offset, first_offset, last_offset, entry_index } in &aborted.pages {
        put_numbers(out, [offset, first_offset, last_offset, entry_index]);
    }
    encode_ranges(out, &aborted.ranges);
}

fn get_transactions(mut bytes: &[u8]) -> Option<Transactions> {
    let [evicted_markers_end, open_count, pages_count, ranges_count] = get_numbers(&mut bytes)?;
    let open = (0..open_count).map(|_| {
        let [producer_id, first_offset] = get_numbers(&mut bytes)?;
        Some(OpenTransaction { producer_id, first_offset, started_s: bytes.try_get_u32_le().ok()? })
    });
    let open = open.collect::<Option<_>>()?;
    let pages = (0..pages_count).map(|_| {
        let [offset, first_offset, last_offset, entry_index] = get_numbers(&mut bytes)?;
        Some(AbortedPage { offset, first_offset, last_offset, entry_index })
    });
    let pages = pages.collect::<Option<_>>()?;
    let ranges = decode_ranges(bytes).filter(|ranges| ranges.len() as u64 == ranges_count)?;
    Some(Transactions { open, aborted: AbortedIndex { ranges, pages }, evicted_markers_end })
}

fn put_numbers<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    numbers.into_iter().for_each(|number| out.put_u64_le(number));
}

fn get_numbers<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    (bytes.len() >= 8 * N).then(|| std::array::from_fn(|_| bytes.get_u64_le()))
}

/// The start of the transactions.
const TRANSACTIONS: &[u8] = &[0xff; 8];
const NO_MARKER: u8 = 0;
const MARKER: u8 = 1;
const MARKER_OF_EARLIER_EPOCH: u8 = 2;
/// A flag in the same byte: the open transaction of the producer is in doubt.
const IN_DOUBT: u8 = 0x80;
