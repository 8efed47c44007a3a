//! The safety properties, checked against everything that any replica has done.

use std::collections::{BTreeMap, BTreeSet};

use crate::membership::{Configuration, Member, MemberId, Role};
use crate::{Descriptor, EntryHeader, Replica};

#[derive(Default)]
pub(super) struct Oracle {
    /// The committed entries, by index.
    pub(super) committed: BTreeMap<u64, EntryHeader>,
    /// The committed configurations, in order.
    pub(super) configurations: Vec<Configuration>,
    /// Each entry that was ever sent or synced, by index and term, with the replicas that have synced it.
    entries: BTreeMap<(u64, u64), (Option<Descriptor>, BTreeSet<MemberId>)>,
    leaders: BTreeMap<u64, MemberId>,
}

impl Oracle {
    /// Checks an entry that has been sent or synced. Returns the replicas that have synced it.
    pub(super) fn observe(&mut self, entry: &EntryHeader) -> &mut BTreeSet<MemberId> {
        let (first, synced) =
            self.entries.entry((entry.index, entry.term)).or_insert((entry.descriptor, BTreeSet::new()));
        assert_eq!(*first, entry.descriptor, "an index and a term identify an entry");
        synced
    }

    /// Checks an entry that a replica with this configuration considers committed.
    pub(super) fn on_committed(&mut self, entry: EntryHeader, configuration: &Configuration) {
        let first = self.committed.entry(entry.index).or_insert_with(|| {
            let (_, synced) = &self.entries[&(entry.index, entry.term)];
            for half in [Role::Outgoing, Role::Incoming] {
                let voters = configuration.members.iter().filter(|it| it.role == Role::Voter || it.role == half);
                let count = voters.clone().filter(|voter| synced.contains(&voter.id)).count();
                assert!(2 * count > voters.count(), "a committed entry is on a quorum: {entry:?} {configuration:?}");
            }
            entry
        });
        assert_eq!(*first, entry, "a committed entry is identical on all replicas and never changes");
    }

    pub(super) fn on_configuration_applied(&mut self, next: &Configuration) {
        let last = self.latest();
        if next.index > last.index {
            assert!(next.revision >= last.revision, "a configuration never follows an older target");
            let is_kept = |new: &Member| last.members.iter().any(|it| (it.id, it.store) == (new.id, new.store));
            for new in next.members.iter().filter(|member| !is_kept(member)) {
                let mut earlier = self.configurations.iter().flat_map(|configuration| &configuration.members);
                assert!(earlier.all(|it| it.id != new.id), "an ID is never reused");
            }
            self.configurations.push(next.clone());
        }
    }

    pub(super) fn on_leader(&mut self, leader: &Replica) {
        let state = leader.member_state();
        assert_eq!(*self.leaders.entry(leader.term()).or_insert(state.id), state.id, "a term has at most one leader");
        assert!(state.configuration.voters().any(|node| node == state.store.node), "a leader is a voter");
    }

    pub(super) fn latest(&self) -> &Configuration {
        self.configurations.last().expect("the initial members have a configuration")
    }
}
