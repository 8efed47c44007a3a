//! The entries of one call of `AppendMany`, and the limits of that call. Performs no I/O.

use std::fmt;

use prost::Message as _;
use tokio::sync::oneshot;

use crate::error::{Error, Outcome, Result};
use crate::proto::append_many_result::Outcome as Response;
use crate::proto::{AppendManyEntry, AppendManyRequest};

/// One attempt to append to a stream or to locate it.
pub(crate) struct Entry {
    request: AppendManyEntry,
    /// An upper bound of the bytes that the entry adds to its call.
    bytes: usize,
}

impl Entry {
    /// Rejects an oversized request, because that would fail the other entries of its call.
    pub(crate) fn new(request: AppendManyEntry) -> Result<Self> {
        let bytes = ENTRY_OVERHEAD_BYTES + request.encoded_len();
        if bytes > MESSAGE_BYTES_MAX {
            return Err(Error::invalid_input("a name, the fencing token, the key or the configuration is too long"));
        }
        Ok(Self { request, bytes })
    }
}

#[derive(Debug, Default)]
pub(super) struct EntryQueue {
    /// The index is the ID. A slot is emptied when its caller stops waiting.
    slots: Vec<Option<Slot>>,
    /// The entries before this index have been sent.
    sent_count: usize,
    total_bytes: usize,
    waiting_bytes: usize,
    /// True once this call has announced timeouts. Until then they are removed, because version 0.8.0 rejects them.
    allows_timeouts: bool,
}

struct Slot {
    unsent: Option<Box<AppendManyEntry>>,
    bytes: usize,
    result: oneshot::Sender<Result<Response>>,
}

/// Hides the encryption key and the records.
impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Slot")
    }
}

impl EntryQueue {
    /// Returns the number of entries in the whole life of the call.
    pub(super) const fn total_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the size of the entries whose callers are waiting.
    pub(super) const fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub(super) const fn has_room(&self, entry: &Entry) -> bool {
        self.slots.len() < CALL_ENTRIES_MAX && self.total_bytes + entry.bytes <= CALL_BYTES_MAX
    }

    pub(super) const fn allow_timeouts(&mut self) {
        self.allows_timeouts = true;
    }

    /// Returns the ID of the entry.
    pub(super) fn push(&mut self, entry: Entry, result: oneshot::Sender<Result<Response>>) -> usize {
        let id = self.slots.len();
        let unsent = Some(Box::new(AppendManyEntry { id: id as u64, ..entry.request }));
        self.slots.push(Some(Slot { unsent, bytes: entry.bytes, result }));
        self.total_bytes += entry.bytes;
        self.waiting_bytes += entry.bytes;
        id
    }

    /// Returns the oldest unsent entries, which then count as sent.
    pub(super) fn next_message(&mut self) -> Option<AppendManyRequest> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for slot in &mut self.slots[self.sent_count..] {
            if let Some(slot) = slot {
                bytes += slot.bytes;
                if bytes > MESSAGE_BYTES_MAX {
                    break;
                }
                entries.extend(slot.unsent.take().map(|request| *request));
            }
            self.sent_count += 1;
        }
        if !self.allows_timeouts {
            entries.iter_mut().for_each(|entry| entry.timeout_ms = 0);
        }
        (!entries.is_empty()).then_some(AppendManyRequest { entries })
    }

    /// Completes an entry, unless that has happened already. An entry that has not been sent never will be.
    pub(super) fn finish(&mut self, id: usize, result: Result<Response>) {
        let Some(slot) = self.take(id) else { return };
        let is_sent = slot.unsent.is_none();
        let result = result.map_err(|error| if is_sent { error } else { error.with_outcome(Outcome::NoEffect) });
        drop(slot.result.send(result));
    }

    /// Removes an entry whose caller has stopped waiting.
    pub(super) fn cancel(&mut self, id: usize) {
        self.take(id);
    }

    fn take(&mut self, id: usize) -> Option<Slot> {
        let slot = self.slots.get_mut(id)?.take()?;
        self.waiting_bytes -= slot.bytes;
        Some(slot)
    }
}

/// A call carries at most this many entries in its whole life, so it cannot reach the server's limits on waiting ones.
const CALL_ENTRIES_MAX: usize = 1000;
/// nginx's default limit on the size of a request, which applies to a whole call.
const CALL_BYTES_MAX: usize = 1 << 20;
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Covers the ID, tag and length of an entry, and the frame of its message.
const ENTRY_OVERHEAD_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(bytes: usize) -> Result<Entry> {
        Entry::new(AppendManyEntry { stream_config: " ".repeat(bytes), ..<_>::default() })
    }

    fn push(queue: &mut EntryQueue, bytes: usize) -> oneshot::Receiver<Result<Response>> {
        let (sender, receiver) = oneshot::channel();
        queue.push(entry(bytes).unwrap(), sender);
        receiver
    }

    #[test]
    fn messages_and_calls_are_limited_in_entries_and_bytes() {
        for (bytes, expected) in [(1, vec![1000]), (60_000, vec![4, 4, 4, 4, 1])] {
            let mut queue = EntryQueue::default();
            while queue.has_room(&entry(bytes).unwrap()) {
                push(&mut queue, bytes);
            }
            let messages = std::iter::from_fn(|| queue.next_message());
            assert_eq!(messages.map(|message| message.entries.len()).collect::<Vec<_>>(), expected);
        }
        assert!(entry(MESSAGE_BYTES_MAX).is_err());
    }

    #[test]
    fn timeouts_are_sent_only_after_the_announcement() {
        let push_with_timeout = |queue: &mut EntryQueue| {
            let entry = Entry::new(AppendManyEntry { timeout_ms: 250, ..<_>::default() }).unwrap();
            queue.push(entry, oneshot::channel().0);
        };
        let mut queue = EntryQueue::default();
        push_with_timeout(&mut queue);
        assert_eq!(queue.next_message().unwrap().entries[0].timeout_ms, 0);
        push_with_timeout(&mut queue);
        queue.allow_timeouts();
        assert_eq!(queue.next_message().unwrap().entries[0].timeout_ms, 250);
    }

    #[test]
    fn entry_that_fails_or_is_cancelled_in_the_queue_is_never_sent() {
        let mut queue = EntryQueue::default();
        let sent = push(&mut queue, 1);
        queue.next_message().unwrap();
        let [unsent, _cancelled, _other] = [1; 3].map(|bytes| push(&mut queue, bytes));
        queue.finish(0, Err(Error::ended_early()));
        queue.finish(1, Err(Error::ended_early()));
        queue.cancel(2);
        let outcomes = [sent, unsent].map(|mut result| result.try_recv().unwrap().unwrap_err().outcome());
        assert_eq!(outcomes, [Outcome::Unknown, Outcome::NoEffect]);
        assert_eq!(queue.next_message().unwrap().entries.iter().map(|entry| entry.id).collect::<Vec<_>>(), [3]);
    }
}
