//! The encoding of configurations and member states in frames, checkpoints and snapshots.
//!
//! ```text
//! configuration  index u64 | revision u64 | members                       little endian
//! member         id u64 | node u64 | epoch u64 | role u8                  0 voter, 1 learner, 2 incoming, 3 outgoing
//! member state   id u64 | node u64 | epoch u64 | discarded_term u64 | discarded_index u64 | configuration
//! ```

use model::NodeId;

use super::{Configuration, EntryId, Member, MemberId, MemberState, Role, Store};

/// The bytes are not a valid [`Configuration`] or [`MemberState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedMembership;

impl Configuration {
    /// Encodes the configuration, in 16 bytes and 25 more for each member.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = [self.index, self.revision].map(u64::to_le_bytes).concat();
        for Member { id, store, role } in &self.members {
            out.extend([id.0, store.node.0, store.epoch].into_iter().flat_map(u64::to_le_bytes));
            out.push(match role {
                Role::Voter => 0,
                Role::Learner => 1,
                Role::Incoming => 2,
                Role::Outgoing => 3,
            });
        }
        out
    }

    /// Decodes a configuration that takes up all of `bytes`.
    ///
    /// # Errors
    ///
    /// [`MalformedMembership`] unless the bytes hold a configuration that [is valid](Configuration::is_valid).
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MalformedMembership> {
        let [index, revision] = take_words(&mut bytes)?;
        let mut members = Vec::new();
        while !bytes.is_empty() {
            let [id, node, epoch] = take_words(&mut bytes)?;
            let role = match bytes.split_off_first() {
                Some(0) => Role::Voter,
                Some(1) => Role::Learner,
                Some(2) => Role::Incoming,
                Some(3) => Role::Outgoing,
                _ => return Err(MalformedMembership),
            };
            members.push(Member { id: MemberId(id), store: Store { node: NodeId(node), epoch }, role });
        }
        Some(Self { index, revision, members }).filter(Self::is_valid).ok_or(MalformedMembership)
    }
}

impl MemberState {
    /// Encodes the state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Self { id, store, configuration, last_discarded } = self;
        let mut out =
            [id.0, store.node.0, store.epoch, last_discarded.term, last_discarded.index].map(u64::to_le_bytes).concat();
        out.extend(configuration.encode());
        out
    }

    /// Decodes a state that takes up all of `bytes`.
    ///
    /// # Errors
    ///
    /// [`MalformedMembership`] if the bytes were not produced by [`MemberState::encode`].
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MalformedMembership> {
        let [id, node, epoch, term, index] = take_words(&mut bytes)?;
        let store = Store { node: NodeId(node), epoch };
        let configuration = Configuration::decode(bytes)?;
        let state = Self { id: MemberId(id), store, configuration, last_discarded: EntryId { term, index } };
        (id != 0).then_some(state).ok_or(MalformedMembership)
    }
}

fn take_words<const N: usize>(bytes: &mut &[u8]) -> Result<[u64; N], MalformedMembership> {
    let mut words = [0; N];
    for word in &mut words {
        let (first, rest) = bytes.split_first_chunk().ok_or(MalformedMembership)?;
        *word = u64::from_le_bytes(*first);
        *bytes = rest;
    }
    Ok(words)
}
