//! What replicas of a group tell each other. The frames that entries describe travel beside them.

use raft::CAMPAIGN_TRANSFER;
use raft::prelude::{Entry, Message as RaftMessage, MessageType};

use crate::entry::{DESCRIPTOR_BYTES, Descriptor, EntryHead};

/// A message from one replica to another of the same group. What a field means depends on the kind; 0 where it has no meaning.
///
/// ```text
/// kind u8 | is_rejected u8 | 2 bytes of 0 | entries_count u32 | term u64 | index u64 | index_term u64
/// commit u64 | commit_term u64 | hint u64 | entries          little endian, 56 bytes without entries
/// entry: term u64 | frames_count u32 | frames_bytes u32 | frames_crc u32        20 bytes; a count of 0 is an empty entry
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// What is asked or answered.
    pub kind: MessageKind,
    /// An answer that refuses.
    pub is_rejected: bool,
    /// The term of the sender, or the one that it stands for.
    pub term: u64,
    /// The entry before [`Message::entries`]; the last that the sender has, or takes for the same.
    pub index: u64,
    /// The term of that entry. In a [`MessageKind::Beat`]: the term of the entry at `commit`, or 0 if it is omitted.
    pub index_term: u64,
    /// The highest index that the sender knows to be committed.
    pub commit: u64,
    /// The term of that entry, where somebody may learn from it. Where the consensus has no use for it, it says something else, or 0:
    ///
    /// - [`MessageKind::Appended`], [`MessageKind::Heard`]: how short of room the sender's log is;
    /// - [`MessageKind::Append`]: 1 asks for the last of that room;
    /// - [`MessageKind::Beat`]: the last entry that all replicas have.
    pub commit_term: u64,
    /// Of a refusal: where the logs may be the same. Of [`MessageKind::Beat`] and its answer: the number that was given to
    /// [`crate::Replica::confirm`], or 0. Of [`MessageKind::Vote`]: 1 when the leader wants it, so that nobody stays true to it. Of
    /// [`MessageKind::AskTerm`] and its answer: which question it is.
    pub hint: u64,
    /// The entries behind `index`, without a gap.
    pub entries: Vec<EntryHead>,
}

/// What a message is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// Entries of the leader.
    Append = 1,
    /// They are durable here.
    Appended = 2,
    /// The sender stands for election.
    Vote = 3,
    /// It gets this replica's vote.
    Voted = 4,
    /// The sender asks whether it would be elected.
    PreVote = 5,
    /// It would.
    PreVoted = 6,
    /// The leader is there.
    Beat = 7,
    /// It was heard.
    Heard = 8,
    /// The leader has no entries up to this index any more, and the other replica seems to lack some of them.
    Behind = 9,
    /// The leader wants the other replica to stand for election at once, since it stops.
    Stand = 10,
    /// The sender has forgotten what it had promised, and wants to know the term of the other replica.
    AskTerm = 11,
    /// That term.
    Term = 12,
}

/// Bytes that are no message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedMessage;

impl MessageKind {
    const ALL: [(Self, MessageType); 12] = [
        (Self::Append, MessageType::MsgAppend),
        (Self::Appended, MessageType::MsgAppendResponse),
        (Self::Vote, MessageType::MsgRequestVote),
        (Self::Voted, MessageType::MsgRequestVoteResponse),
        (Self::PreVote, MessageType::MsgRequestPreVote),
        (Self::PreVoted, MessageType::MsgRequestPreVoteResponse),
        (Self::Beat, MessageType::MsgHeartbeat),
        (Self::Heard, MessageType::MsgHeartbeatResponse),
        // What the kernel would send instead is all that the entries have done: that is the engine's.
        (Self::Behind, MessageType::MsgSnapshot),
        (Self::Stand, MessageType::MsgTimeoutNow),
        // The kernel knows nothing of these, and never sends what stands for them.
        (Self::AskTerm, MessageType::MsgHup),
        (Self::Term, MessageType::MsgBeat),
    ];
}

impl Message {
    /// One that says nothing beyond its kind.
    #[must_use]
    pub const fn new(kind: MessageKind, term: u64) -> Self {
        let (index, index_term, commit, commit_term, hint) = (0, 0, 0, 0, 0);
        Self { kind, is_rejected: false, term, index, index_term, commit, commit_term, hint, entries: Vec::new() }
    }

    /// Its bytes for a peer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let count = u32::try_from(self.entries.len()).expect("a message is bounded by its bytes");
        let mut out = Vec::with_capacity(HEAD_BYTES + self.entries.len() * ENTRY_BYTES);
        out.extend([self.kind as u8, u8::from(self.is_rejected), 0, 0]);
        out.extend(count.to_le_bytes());
        for field in [self.term, self.index, self.index_term, self.commit, self.commit_term, self.hint] {
            out.extend(field.to_le_bytes());
        }
        for entry in &self.entries {
            out.extend(entry.term.to_le_bytes());
            out.extend(entry.descriptor.map_or([0; DESCRIPTOR_BYTES], |descriptor| descriptor.encode()));
        }
        out
    }

    /// Reads it back.
    ///
    /// # Errors
    /// When the bytes are no message of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, MalformedMessage> {
        let (head, entries) = bytes.split_at_checked(HEAD_BYTES).ok_or(MalformedMessage)?;
        let u64_at = |bytes: &[u8], at: usize| bytes[at..].first_chunk().map_or(0, |field| u64::from_le_bytes(*field));
        let kind = MessageKind::ALL.into_iter().find(|(kind, _)| *kind as u8 == head[0]).ok_or(MalformedMessage)?.0;
        let count = u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize;
        if head[1] > 1 || head[2..4] != [0, 0] || count.checked_mul(ENTRY_BYTES) != Some(entries.len()) {
            return Err(MalformedMessage);
        }
        let index = u64_at(head, 16);
        let entries = (1..).zip(entries.chunks_exact(ENTRY_BYTES)).map(|(behind, entry)| {
            let descriptor = Descriptor::decode(&entry[8..]).map_err(|_| MalformedMessage)?;
            let descriptor = (descriptor.frames_count > 0).then_some(descriptor);
            let index = index.checked_add(behind).ok_or(MalformedMessage)?;
            Ok(EntryHead { term: u64_at(entry, 0), index, descriptor })
        });
        Ok(Self {
            kind,
            is_rejected: head[1] == 1,
            term: u64_at(head, 8),
            index,
            index_term: u64_at(head, 24),
            commit: u64_at(head, 32),
            commit_term: u64_at(head, 40),
            hint: u64_at(head, 48),
            entries: entries.collect::<Result<_, _>>()?,
        })
    }

    pub(crate) fn of_raft(message: &RaftMessage) -> Self {
        let asked = MessageKind::ALL.into_iter().find(|(_, kind)| *kind == message.get_msg_type());
        let confirms = match &message.context[..] {
            CAMPAIGN_TRANSFER => 1,
            context => context.first_chunk().map_or(0, |number| u64::from_le_bytes(*number)),
        };
        Self {
            kind: asked.expect("nothing else is asked for").0,
            is_rejected: message.reject,
            term: message.term,
            index: message.index,
            index_term: message.log_term,
            commit: message.commit,
            commit_term: message.commit_term,
            hint: message.reject_hint.max(confirms),
            entries: message.entries.iter().map(head_of).collect(),
        }
    }

    pub(crate) fn into_raft(self, from: u64, to: u64) -> RaftMessage {
        let kind = MessageKind::ALL.into_iter().find(|(kind, _)| *kind == self.kind);
        let mut message = RaftMessage {
            from,
            to,
            term: self.term,
            index: self.index,
            log_term: self.index_term,
            commit: self.commit,
            commit_term: self.commit_term,
            reject: self.is_rejected,
            reject_hint: self.hint,
            entries: self.entries.iter().map(entry_of).collect::<Vec<_>>().into(),
            ..RaftMessage::default()
        };
        message.set_msg_type(kind.expect("every kind is listed").1);
        if matches!(self.kind, MessageKind::Beat | MessageKind::Heard) && self.hint > 0 {
            message.reject_hint = 0;
            message.context = self.hint.to_le_bytes().to_vec().into();
        }
        if self.kind == MessageKind::Vote && self.hint > 0 {
            message.reject_hint = 0;
            message.context = CAMPAIGN_TRANSFER.into();
        }
        message
    }
}

/// An entry as raft knows it: the descriptor is its data.
pub(crate) fn entry_of(&EntryHead { term, index, descriptor }: &EntryHead) -> Entry {
    let data = descriptor.map_or_else(Vec::new, |descriptor| descriptor.encode().to_vec());
    Entry { term, index, data: data.into(), ..Entry::default() }
}

pub(crate) fn head_of(entry: &Entry) -> EntryHead {
    let descriptor = Some(&entry.data).filter(|data| !data.is_empty());
    let descriptor = descriptor.map(|data| Descriptor::decode(data).expect("entries carry what `propose` gave them"));
    EntryHead { term: entry.term, index: entry.index, descriptor }
}

const HEAD_BYTES: usize = 56;
pub(crate) const ENTRY_BYTES: usize = 8 + DESCRIPTOR_BYTES;

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    prop_compose! {
        pub(crate) fn a_message()(
            kind in 0..MessageKind::ALL.len(),
            is_rejected: bool,
            fields in prop::array::uniform6(prop_oneof![0..12u64, any::<u64>()]),
            entries in prop::collection::vec((0..6u64, 0..3u32), 0..4),
        ) -> Message {
            let [term, index, index_term, commit, commit_term, hint] = fields;
            let kind = MessageKind::ALL[kind].0;
            // There it only says whether the leader wants the election.
            let hint = if kind == MessageKind::Vote { hint.min(1) } else { hint };
            let index = index.min(u64::MAX - 9);
            let entries = (1..).zip(entries).map(|(behind, (term, frames_count))| {
                let descriptor = Descriptor { frames_count, frames_bytes: 3, frames_crc: 4 };
                EntryHead { term, index: index + behind, descriptor: Some(descriptor).filter(|d| d.frames_count > 0) }
            });
            let entries = entries.collect();
            Message { kind, is_rejected, term, index, index_term, commit, commit_term, hint, entries }
        }
    }

    proptest! {
        #[test]
        fn a_message_survives_its_bytes_and_the_kernel(message in a_message()) {
            prop_assert_eq!(Message::decode(&message.encode()), Ok(message.clone()));
            prop_assert_eq!(Message::of_raft(&message.clone().into_raft(1, 2)), message);
        }

        #[test]
        fn bytes_that_are_no_message_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            if let Ok(message) = Message::decode(&bytes) {
                prop_assert_eq!(message.encode(), bytes);
            }
        }
    }

    #[test]
    fn a_message_has_the_length_that_is_drawn() {
        let mut message = Message::decode(&[&[1][..], &[0; 55]].concat()).expect("an append without entries");
        assert_eq!(message.encode().len(), 56);
        message.entries.push(EntryHead { term: 1, index: 1, descriptor: None });
        assert_eq!(message.encode().len(), 76);
        assert_eq!(Message::decode(&[&[13][..], &[0; 55]].concat()), Err(MalformedMessage));
    }
}
