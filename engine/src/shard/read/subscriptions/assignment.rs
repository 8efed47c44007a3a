//! The assignment of a group's streams to the members of a consumer (ADR 0096).
//!
//! A stream's *assignee* is the member with the highest rendezvous hash (Thaler and Ravishankar, 1998), so a change of
//! the members moves only the streams that must move. Pulsar's `Key_Shared` subscriptions work alike.
//!
//! A member *holds* a stream while it has received records of it that are not committed. No other member gets turns of
//! a held stream, which keeps the stream in order. If the holder is no longer the assignee, it gets no new records
//! either, and the stream is handed over with the commit of the last ones.

use std::collections::BTreeMap;

use model::consumer::{ConsumerId, MemberId};
use model::planted_bugs::planted;
use model::{GroupId, StreamId};

use crate::stream::state::{Lifecycle, Stream};

/// The members that can get streams in one group, and the streams that they hold.
#[derive(Debug)]
pub(super) struct Assignment {
    /// The IDs of streams are unique only within their group, so the hash includes it.
    group: GroupId,
    /// Ordered by tenure.
    candidates: Vec<Candidate>,
    /// A hold whose tenure has ended is void. It is removed when its stream is next reviewed.
    holds: BTreeMap<StreamId, Hold>,
    last_tenure: Tenure,
}

/// Identifies one uninterrupted period in which a member can get streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tenure(u64);

#[derive(Debug)]
struct Candidate {
    tenure: Tenure,
    member: MemberId,
    holds_count: u64,
    /// The start of its handovers. Without one, the member continues to get the records of all streams that it holds.
    handover_us: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Hold {
    tenure: Tenure,
    /// The holder may have received the records below this sequence number.
    end_seq_num: u64,
    /// The generation of the position from which it has received them.
    generation: u32,
    /// True during a turn, whose end is not known yet.
    is_open: bool,
}

impl Assignment {
    pub(super) const fn new(group: GroupId) -> Self {
        Self { group, candidates: Vec::new(), holds: BTreeMap::new(), last_tenure: Tenure(0) }
    }

    pub(super) const fn candidates_count(&self) -> usize {
        self.candidates.len()
    }

    /// Lets a member get streams. The others start to hand those over.
    pub(super) fn add(&mut self, now_us: u64, member: MemberId) -> Tenure {
        self.candidates.iter_mut().for_each(|candidate| _ = candidate.handover_us.get_or_insert(now_us));
        self.last_tenure.0 += 1;
        self.candidates.push(Candidate { tenure: self.last_tenure, member, holds_count: 0, handover_us: None });
        self.last_tenure
    }

    /// Ends a tenure, and with it all of its holds.
    pub(super) fn remove(&mut self, tenure: Tenure) {
        self.candidates.retain(|candidate| candidate.tenure != tenure);
    }

    /// Lets a member continue with the streams that it has not handed over, if `is_late` returns true for the time at
    /// which it began. Returns true if that changes anything.
    pub(super) fn end_handovers(&mut self, tenure: Tenure, is_late: impl Fn(u64) -> bool) -> bool {
        self.candidate_mut(tenure).is_some_and(|it| it.handover_us.take_if(|since_us| is_late(*since_us)).is_some())
    }

    pub(super) fn holds_count(&self, tenure: Tenure) -> u64 {
        self.candidate(tenure).map_or(0, |candidate| candidate.holds_count)
    }

    /// Returns the member that holds a stream, or else its assignee.
    pub(super) fn member_with(&self, stream: StreamId) -> Option<MemberId> {
        let holder = self.hold_of(stream).map(|(_, holder)| holder);
        holder.or_else(|| self.candidates.iter().max_by_key(|it| self.rank(it, stream))).map(|it| it.member)
    }

    /// Returns the sequence number below which the holder of a stream has received its records, or 0.
    pub(super) fn received_end(&self, stream: StreamId) -> u64 {
        self.hold_of(stream).map_or(0, |(hold, _)| hold.end_seq_num)
    }

    /// Returns true if a member may get a turn of a stream that starts at `seq_num`.
    pub(super) fn permits(&self, tenure: Tenure, stream: StreamId, seq_num: u64) -> bool {
        match planted!(self.hold_of(stream), StreamHasTwoMembers => None::<(Hold, &Candidate)>) {
            // A member that has reconnected must receive its records again, or it could never commit them.
            Some((hold, holder)) if hold.tenure == tenure => {
                seq_num < hold.end_seq_num || holder.handover_us.is_none() || self.is_assignee(holder, stream)
            }
            Some(_) => false,
            None => self.candidate(tenure).is_some_and(|candidate| self.is_assignee(candidate, stream)),
        }
    }

    pub(super) fn is_holder(&self, tenure: Tenure, stream: StreamId) -> bool {
        self.hold_of(stream).is_some_and(|(hold, _)| hold.tenure == tenure)
    }

    /// Records the start of a turn that [`Self::permits`] has allowed.
    pub(super) fn open_turn(&mut self, tenure: Tenure, stream: StreamId, generation: u32) {
        if let Some(hold) = self.holds.get_mut(&stream).filter(|hold| hold.tenure == tenure) {
            hold.is_open = true;
            return;
        }
        self.holds.insert(stream, Hold { tenure, end_seq_num: 0, generation, is_open: true });
        self.candidate_mut(tenure).expect("only a candidate gets turns").holds_count += 1;
    }

    /// Records that a turn has delivered the records below `end_seq_num`.
    pub(super) fn close_turn(&mut self, tenure: Tenure, stream: StreamId, end_seq_num: u64) {
        if let Some(hold) = self.holds.get_mut(&stream).filter(|hold| hold.tenure == tenure) {
            hold.is_open = false;
            hold.end_seq_num = hold.end_seq_num.max(end_seq_num);
        }
    }

    /// Ends the hold on a stream if its records are committed, or if it is deleted. Returns the former holder.
    pub(super) fn review(&mut self, consumer: ConsumerId, stream: &Stream) -> Option<MemberId> {
        let hold = self.holds.get_mut(&stream.id)?;
        let position = stream.position_of(consumer);
        if let Some(position) = position.filter(|position| !hold.is_open && position.invalidates(hold.generation)) {
            // After a seek, the holder's next commit shows that it has finished with the records from before it.
            hold.generation = position.generation;
            hold.end_seq_num = position.seq_num + 1;
        }
        let is_needed = hold.is_open || stream.committed_by(consumer) < hold.end_seq_num;
        let tenure = hold.tenure;
        if is_needed && stream.lifecycle == Lifecycle::Active && self.candidate(tenure).is_some() {
            return None;
        }
        self.holds.remove(&stream.id);
        let holder = self.candidate_mut(tenure)?;
        holder.holds_count -= 1;
        Some(holder.member)
    }

    fn hold_of(&self, stream: StreamId) -> Option<(Hold, &Candidate)> {
        let hold = *self.holds.get(&stream)?;
        Some((hold, self.candidate(hold.tenure)?))
    }

    fn is_assignee(&self, candidate: &Candidate, stream: StreamId) -> bool {
        let own_rank = self.rank(candidate, stream);
        self.candidates.iter().all(|other| self.rank(other, stream) <= own_rank)
    }

    /// Returns a candidate's rendezvous hash for a stream. The hashes of different members are never equal.
    const fn rank(&self, candidate: &Candidate, stream: StreamId) -> u64 {
        mix(candidate.member.0 ^ mix(stream.0 ^ mix(self.group.0 as u64)))
    }

    fn candidate(&self, tenure: Tenure) -> Option<&Candidate> {
        self.candidates.binary_search_by_key(&tenure, |it| it.tenure).ok().map(|at| &self.candidates[at])
    }

    fn candidate_mut(&mut self, tenure: Tenure) -> Option<&mut Candidate> {
        self.candidates.binary_search_by_key(&tenure, |it| it.tenure).ok().map(|at| &mut self.candidates[at])
    }
}

/// The finalizer of SplitMix64, which is a bijection.
const fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the member of each of 10,080 streams. All 120 groups have the same stream IDs.
    fn assignees(members: std::ops::Range<u64>) -> Vec<u64> {
        let of_group = |group| {
            let mut assignment = Assignment::new(GroupId(group));
            members.clone().for_each(|id| _ = assignment.add(0, MemberId(id)));
            (0..84).map(move |slot| assignment.member_with(StreamId((slot + 1) << 32 | slot)).unwrap().0)
        };
        (1..=120).flat_map(of_group).collect()
    }

    #[test]
    fn eight_members_get_nearly_equal_shares() {
        let assignees = assignees(0..8);
        let busiest = (0..8).map(|member| assignees.iter().filter(|other| **other == member).count()).max();
        assert!(busiest.unwrap() * 8 * 10 <= assignees.len() * 11, "{busiest:?}");
    }

    #[test]
    fn streams_move_only_to_a_new_member() {
        assert!(assignees(0..8).into_iter().zip(assignees(0..9)).all(|(old, new)| new == old || new == 8));
    }
}
