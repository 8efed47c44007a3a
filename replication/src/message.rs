//! Raft messages and their wire format. The frames that entries describe are sent alongside the message.

use raft::CAMPAIGN_TRANSFER;
use raft::prelude::{Entry, EntryType, Message as RaftMessage, MessageType};

use crate::entry::{DESCRIPTOR_BYTES, Descriptor, EntryHeader};
use crate::membership::MemberId;

/// A message between two replicas of a group. The meaning of a field depends on the kind, and unused fields are 0.
///
/// ```text
/// kind u8 | is_rejected u8 | has_ids u8 | 0 u8 | entries_count u32 | term u64 | index u64 | index_term u64
/// commit u64 | commit_term u64 | hint u64 | ids | entries        little endian, 56 bytes without IDs and entries
/// ids:   from u64 | to u64             only if `has_ids` is 1
/// entry: term u64 | descriptor         20 bytes; the descriptor of an empty entry is all zeros
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The type of request or response.
    pub kind: MessageKind,
    /// The sender and the recipient, or `None` if both are initial members, whose IDs follow from their nodes. Only
    /// such messages are valid in peer protocol 9.
    pub ids: Option<MemberIds>,
    /// True in a response that rejects the request.
    pub is_rejected: bool,
    /// The sender's term, or the term for which it campaigns.
    pub term: u64,
    /// The index before [`Message::entries`] (`prevLogIndex`), the sender's last index (`lastLogIndex`), or the last
    /// index at which the sender's log matches the leader's.
    pub index: u64,
    /// The term of the entry at `index`. In a [`MessageKind::Heartbeat`], the term of the entry at `commit`, or 0 if it
    /// is omitted.
    pub index_term: u64,
    /// The sender's commit index.
    pub commit: u64,
    /// The term of the entry at `commit`, if the recipient can use it. Kinds for which Raft does not need this field
    /// reuse it:
    ///
    /// - [`MessageKind::AppendEntriesResponse`], [`MessageKind::HeartbeatResponse`]: the disk pressure of the sender's
    ///   log.
    /// - [`MessageKind::AppendEntries`]: 1 requests the use of the follower's reserved space.
    /// - [`MessageKind::Heartbeat`]: the highest index that no replica needs any more.
    pub commit_term: u64,
    /// An extra value that depends on the kind:
    ///
    /// - A rejection: the highest index at which the logs may match.
    /// - [`MessageKind::Heartbeat`] and its response: the request number passed to [`crate::Replica::read_index`], or
    ///   0.
    /// - [`MessageKind::RequestVote`]: 1 during a leadership transfer, so that voters disregard the current leader.
    pub hint: u64,
    /// Contiguous entries that start at `index + 1`.
    pub entries: Vec<EntryHeader>,
}

/// The replicas between which a [`Message`] travels. A node may have had several replicas of a group over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberIds {
    /// The sender.
    pub from: MemberId,
    /// The recipient. Any other replica ignores the message.
    pub to: MemberId,
}

/// The type of a [`Message`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// The leader replicates entries to a follower.
    AppendEntries = 1,
    /// The follower has persisted the entries, or rejects them.
    AppendEntriesResponse = 2,
    /// A candidate requests a vote.
    RequestVote = 3,
    /// The voter grants or denies its vote.
    RequestVoteResponse = 4,
    /// A pre-candidate checks whether it could win an election (Ongaro's dissertation, section 9.6).
    PreVote = 5,
    /// The voter grants or denies its pre-vote.
    PreVoteResponse = 6,
    /// The leader's periodic heartbeat.
    Heartbeat = 7,
    /// The follower acknowledges a heartbeat.
    HeartbeatResponse = 8,
    /// The leader has compacted its log up to `index`, and the follower appears to need some of those entries.
    SnapshotNeeded = 9,
    /// Leadership transfer: the recipient must start an election immediately.
    TimeoutNow = 10,
}

/// The bytes are not a valid [`Message`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedMessage;

impl MessageKind {
    /// Returns true if a transport should send the message ahead of queued entries. A leader's messages stay in order,
    /// because it takes a reordering for a loss, and sends the entries again.
    #[must_use]
    pub const fn is_urgent(self) -> bool {
        match self {
            Self::AppendEntriesResponse
            | Self::HeartbeatResponse
            | Self::RequestVote
            | Self::RequestVoteResponse
            | Self::PreVote
            | Self::PreVoteResponse => true,
            Self::AppendEntries | Self::Heartbeat | Self::SnapshotNeeded | Self::TimeoutNow => false,
        }
    }

    const ALL: [(Self, MessageType); 10] = [
        (Self::AppendEntries, MessageType::MsgAppend),
        (Self::AppendEntriesResponse, MessageType::MsgAppendResponse),
        (Self::RequestVote, MessageType::MsgRequestVote),
        (Self::RequestVoteResponse, MessageType::MsgRequestVoteResponse),
        (Self::PreVote, MessageType::MsgRequestPreVote),
        (Self::PreVoteResponse, MessageType::MsgRequestPreVoteResponse),
        (Self::Heartbeat, MessageType::MsgHeartbeat),
        (Self::HeartbeatResponse, MessageType::MsgHeartbeatResponse),
        // The engine transfers snapshots itself, so this message carries no snapshot data.
        (Self::SnapshotNeeded, MessageType::MsgSnapshot),
        (Self::TimeoutNow, MessageType::MsgTimeoutNow),
    ];
}

impl Message {
    /// Returns a message with the given kind and term, and all other fields empty.
    #[must_use]
    pub const fn new(kind: MessageKind, term: u64) -> Self {
        let entries = Vec::new();
        Self {
            kind,
            ids: None,
            is_rejected: false,
            term,
            index: 0,
            index_term: 0,
            commit: 0,
            commit_term: 0,
            hint: 0,
            entries,
        }
    }

    /// Encodes the message for a peer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let count = u32::try_from(self.entries.len()).expect("the message size limit bounds the entry count");
        let mut out = Vec::with_capacity(HEADER_BYTES + IDS_BYTES + self.entries.len() * ENTRY_BYTES);
        out.extend([self.kind as u8, u8::from(self.is_rejected), u8::from(self.ids.is_some()), 0]);
        out.extend(count.to_le_bytes());
        for field in [self.term, self.index, self.index_term, self.commit, self.commit_term, self.hint] {
            out.extend(field.to_le_bytes());
        }
        if let Some(MemberIds { from, to }) = self.ids {
            out.extend(from.0.to_le_bytes());
            out.extend(to.0.to_le_bytes());
        }
        for entry in &self.entries {
            out.extend(entry.term.to_le_bytes());
            out.extend(entry.descriptor.map_or([0; DESCRIPTOR_BYTES], |descriptor| descriptor.encode()));
        }
        out
    }

    /// Decodes a message from a peer.
    ///
    /// # Errors
    ///
    /// [`MalformedMessage`] if the bytes are not a valid message of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, MalformedMessage> {
        let has_ids = bytes.get(2) == Some(&1);
        let head_bytes = HEADER_BYTES + if has_ids { IDS_BYTES } else { 0 };
        let (head, entries) = bytes.split_at_checked(head_bytes).ok_or(MalformedMessage)?;
        let u64_at = |bytes: &[u8], at: usize| bytes[at..].first_chunk().map_or(0, |field| u64::from_le_bytes(*field));
        let kind = MessageKind::ALL.into_iter().find(|(kind, _)| *kind as u8 == head[0]).ok_or(MalformedMessage)?.0;
        let count = u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize;
        if head[1] > 1 || head[2] > 1 || head[3] != 0 || count.checked_mul(ENTRY_BYTES) != Some(entries.len()) {
            return Err(MalformedMessage);
        }
        let index = u64_at(head, 16);
        let entries = (1..).zip(entries.as_chunks::<ENTRY_BYTES>().0).map(|(offset, entry)| {
            let descriptor = Descriptor::decode(&entry[8..]).map_err(|_| MalformedMessage)?;
            let descriptor = (descriptor.frames_count > 0).then_some(descriptor);
            let index = index.checked_add(offset).ok_or(MalformedMessage)?;
            Ok(EntryHeader { term: u64_at(entry, 0), index, descriptor })
        });
        Ok(Self {
            kind,
            ids: has_ids.then(|| MemberIds { from: MemberId(u64_at(head, 56)), to: MemberId(u64_at(head, 64)) }),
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

    pub(crate) fn from_raft(message: &RaftMessage) -> Self {
        let kind_pair = MessageKind::ALL.into_iter().find(|(_, kind)| *kind == message.get_msg_type());
        let context_hint = match &message.context[..] {
            CAMPAIGN_TRANSFER => 1,
            context => context.first_chunk().map_or(0, |number| u64::from_le_bytes(*number)),
        };
        Self {
            kind: kind_pair.expect("raft-rs sends only the listed message types").0,
            ids: None,
            is_rejected: message.reject,
            term: message.term,
            index: message.index,
            index_term: message.log_term,
            commit: message.commit,
            commit_term: message.commit_term,
            hint: message.reject_hint.max(context_hint),
            entries: message.entries.iter().map(to_entry_header).collect(),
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
            entries: self.entries.iter().map(to_raft_entry).collect::<Vec<_>>().into(),
            ..RaftMessage::default()
        };
        message.set_msg_type(kind.expect("every kind is listed").1);
        if matches!(self.kind, MessageKind::Heartbeat | MessageKind::HeartbeatResponse) && self.hint > 0 {
            message.reject_hint = 0;
            message.context = self.hint.to_le_bytes().to_vec().into();
        }
        if self.kind == MessageKind::RequestVote && self.hint > 0 {
            message.reject_hint = 0;
            message.context = CAMPAIGN_TRANSFER.into();
        }
        message
    }
}

/// Converts a header to a raft-rs entry whose data is the encoded descriptor.
///
/// The entry's type keeps raft-rs from campaigning while a committed configuration entry is not applied.
pub(crate) fn to_raft_entry(header: &EntryHeader) -> Entry {
    let data = header.descriptor.map_or_else(Vec::new, |descriptor| descriptor.encode().to_vec());
    let entry_type = if header.is_configuration() { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal };
    Entry { entry_type, term: header.term, index: header.index, data: data.into(), ..Entry::default() }
}

pub(crate) fn to_entry_header(entry: &Entry) -> EntryHeader {
    let descriptor = Some(&entry.data).filter(|data| !data.is_empty());
    let descriptor =
        descriptor.map(|data| Descriptor::decode(data).expect("entry data is a descriptor encoded by `propose`"));
    EntryHeader { term: entry.term, index: entry.index, descriptor }
}

const HEADER_BYTES: usize = 56;
const IDS_BYTES: usize = 16;
pub(crate) const ENTRY_BYTES: usize = 8 + DESCRIPTOR_BYTES;

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    fn arbitrary_id() -> impl Strategy<Value = MemberId> {
        prop_oneof![
            (0..99u64).prop_map(MemberId),
            (0..4u64).prop_map(|node| MemberId::of_initial_member(model::NodeId(node)))
        ]
    }

    prop_compose! {
        pub(crate) fn arbitrary_message()(
            kind in 0..MessageKind::ALL.len(),
            ids in prop::option::weighted(0.2, (arbitrary_id(), arbitrary_id())),
            is_rejected: bool,
            fields in prop::array::uniform6(prop_oneof![0..12u64, any::<u64>()]),
            entries in prop::collection::vec((0..6u64, 0..3u32, any::<bool>()), 0..4),
        ) -> Message {
            let [term, index, index_term, commit, commit_term, hint] = fields;
            let kind = MessageKind::ALL[kind].0;
            // In a RequestVote, the hint is only the leadership transfer flag.
            let hint = if kind == MessageKind::RequestVote { hint.min(1) } else { hint };
            let index = index.min(u64::MAX - 9);
            let entries = (1..).zip(entries).map(|(offset, (term, frames_count, is_configuration))| {
                let descriptor = Descriptor { frames_count, frames_bytes: 3, frames_crc: 4, is_configuration };
                EntryHeader { term, index: index + offset, descriptor: Some(descriptor).filter(|d| d.frames_count > 0) }
            });
            let entries = entries.collect();
            let ids = ids.map(|(from, to)| MemberIds { from, to });
            Message { kind, ids, is_rejected, term, index, index_term, commit, commit_term, hint, entries }
        }
    }

    proptest! {
        #[test]
        fn a_message_round_trips_through_bytes_and_raft_rs(message in arbitrary_message()) {
            prop_assert_eq!(Message::decode(&message.encode()), Ok(message.clone()));
            prop_assert_eq!(Message::from_raft(&message.clone().into_raft(1, 2)), Message { ids: None, ..message });
        }

        #[test]
        fn decode_accepts_only_canonical_encodings(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            if let Ok(message) = Message::decode(&bytes) {
                prop_assert_eq!(message.encode(), bytes);
            }
        }
    }

    #[test]
    fn a_message_between_initial_members_has_the_bytes_of_protocol_9() {
        let descriptor = Some(Descriptor { frames_count: 7, frames_bytes: 8, frames_crc: 9, is_configuration: false });
        let entries = vec![EntryHeader { term: 1, index: 3, descriptor }];
        let append = Message::new(MessageKind::AppendEntries, 1);
        let message = Message { index: 2, index_term: 3, commit: 4, commit_term: 5, hint: 6, entries, ..append };
        let words: [u32; 19] = [1, 1, 1, 0, 2, 0, 3, 0, 4, 0, 5, 0, 6, 0, 1, 0, 7, 8, 9];
        assert_eq!(message.encode(), words.map(u32::to_le_bytes).concat());
    }

    #[test]
    fn encoded_length_matches_the_documented_layout() {
        let mut message = Message::decode(&[&[1][..], &[0; 55]].concat()).expect("an append without entries");
        assert_eq!(message.encode().len(), 56);
        message.entries.push(EntryHeader { term: 1, index: 1, descriptor: None });
        assert_eq!(message.encode().len(), 76);
        message.ids = Some(MemberIds { from: MemberId(5), to: MemberId(6) });
        assert_eq!(message.encode().len(), 92);
        assert_eq!(Message::decode(&[&[13][..], &[0; 55]].concat()), Err(MalformedMessage));
    }
}
