//! The assignment of a group's streams to the members of a consumer (docs/contributors/design/subscriptions.md).
//!
//! A stream's *assignee* is the member with the highest rendezvous hash (Thaler and Ravishankar, 1998), so a change of
//! the members moves only the streams that must move. Pulsar's `Key_Shared` subscriptions work alike. A busy member
//! counts only if all are busy, and a stopping member never.
//!
//! A member *holds* a stream while it has received records of it that are not committed. No other member gets turns of
//! a held stream, which keeps the stream in order. If the holder is no longer the assignee, it gets no new records
//! either, and the stream is handed over with the commit of the last ones, or with their failure.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use model::consumer::{ConsumerId, MemberId, StreamPosition};
use model::planted_bugs::planted;
use model::{GroupId, StreamId};

use crate::event::Availability;
use crate::stream::state::{Lifecycle, Stream};

/// The members that can get streams in one group, and the streams that they hold.
#[derive(Debug)]
pub(super) struct Assignment {
    /// The IDs of streams are unique only within their group, so the hash includes it.
    group: GroupId,
    /// Ordered by tenure. A candidate whose tenure has ended stays until its holds are released.
    candidates: Vec<Candidate>,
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
    availability: Availability,
    end: Option<TenureEnd>,
}

/// The way in which a tenure has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TenureEnd {
    /// The member has announced that it leaves.
    Left,
    /// The member has died or expired.
    Lost,
}

/// The result of checking one hold.
#[derive(Debug, Clone, Copy)]
pub(super) struct HoldStatus {
    pub(super) member: MemberId,
    pub(super) tenure_end: Option<TenureEnd>,
    pub(super) availability: Availability,
    /// The holder may have received the records below this sequence number.
    pub(super) end_seq_num: u64,
    /// The time since which the holder has had uncommitted records without progress, in microseconds.
    pub(super) since_us: u64,
    /// True if a long job of the holder is not committed.
    pub(super) has_long_job: bool,
    /// True if the holder has reported a long job since it got the stream. That job may predate a seek.
    pub(super) had_long_job: bool,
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
    /// The committed position, and the time at which a check first saw it. Deliveries and commits need no clock.
    checked: Option<(u64, u64)>,
    /// The end of the holder's latest long job in the stream, or 0.
    job_end: u64,
}

impl Assignment {
    pub(super) const fn new(group: GroupId) -> Self {
        Self { group, candidates: Vec::new(), holds: BTreeMap::new(), last_tenure: Tenure(0) }
    }

    /// Returns the number of held streams.
    pub(super) fn len(&self) -> usize {
        self.holds.len()
    }

    /// Lets a member get streams. The others start to hand those over.
    pub(super) fn add(&mut self, member: MemberId) -> Tenure {
        self.last_tenure.0 += 1;
        self.candidates.push(Candidate {
            tenure: self.last_tenure,
            member,
            holds_count: 0,
            availability: Availability::Ready,
            end: None,
        });
        self.last_tenure
    }

    /// Ends a tenure. No member gets the streams that it holds until the caller has released them.
    pub(super) fn end(&mut self, tenure: Tenure, end: TenureEnd) {
        if let Some(candidate) = self.candidate_mut(tenure) {
            candidate.end = Some(end);
        }
        self.candidates.retain(Candidate::is_needed);
    }

    pub(super) fn availability(&self, tenure: Tenure) -> Option<Availability> {
        self.candidate(tenure).map(|candidate| candidate.availability)
    }

    pub(super) fn set_availability(&mut self, tenure: Tenure, availability: Availability) {
        if let Some(candidate) = self.candidate_mut(tenure) {
            candidate.availability = availability;
        }
    }

    pub(super) fn holds_count(&self, tenure: Tenure) -> u64 {
        self.candidate(tenure).map_or(0, |candidate| candidate.holds_count)
    }

    /// Returns the member that holds a stream, or else its assignee.
    pub(super) fn member_with(&self, stream: StreamId) -> Option<MemberId> {
        match self.hold_of(stream) {
            Some((_, holder)) => holder.end.is_none().then_some(holder.member),
            None => self.assignee(stream).map(|assignee| assignee.member),
        }
    }

    /// Returns the member that holds a stream.
    pub(super) fn holder(&self, stream: StreamId) -> Option<MemberId> {
        self.hold_of(stream).map(|(_, holder)| holder.member)
    }

    /// Returns the sequence number below which the holder of a stream has received its records, or 0.
    pub(super) fn received_end(&self, stream: StreamId) -> u64 {
        self.hold_of(stream).map_or(0, |(hold, _)| hold.end_seq_num)
    }

    /// Returns true if a member may get a turn of a stream that starts at `seq_num`.
    pub(super) fn permits(&self, tenure: Tenure, stream: StreamId, seq_num: u64) -> bool {
        let is_assignee = || self.assignee(stream).is_some_and(|assignee| assignee.tenure == tenure);
        let is_ready = || self.availability(tenure) == Some(Availability::Ready);
        match planted!(self.holds.get(&stream), StreamHasTwoMembers => None::<&Hold>) {
            // A member that has reconnected must receive its records again, or it could never commit them.
            Some(hold) if hold.tenure == tenure => (seq_num < hold.end_seq_num && is_ready()) || is_assignee(),
            Some(_) => false,
            None => is_assignee(),
        }
    }

    pub(super) fn is_holder(&self, tenure: Tenure, stream: StreamId) -> bool {
        self.hold_of(stream).is_some_and(|(hold, _)| hold.tenure == tenure)
    }

    /// Records the start of a turn that [`Self::permits`] has allowed.
    pub(super) fn open_turn(&mut self, tenure: Tenure, stream: StreamId, generation: u32) {
        self.hold_for(tenure, stream, generation).is_open = true;
    }

    /// Restarts the timeout of a long job. If its stream has no holder, as after an election, its member holds it.
    pub(super) fn extend(&mut self, tenure: Tenure, consumer: ConsumerId, stream: &Stream, end: StreamPosition) {
        let is_pending = stream.position_of(consumer).is_some_and(|position| {
            position.seq_num < end.seq_num
                && end.seq_num <= stream.tail.seq_num
                && !position.invalidates(end.generation)
        });
        if is_pending && !self.holds.contains_key(&stream.id) {
            self.hold_for(tenure, stream.id, end.generation);
        }
        if let Some(hold) = self.holds.get_mut(&stream.id).filter(|hold| hold.tenure == tenure) {
            hold.end_seq_num = hold.end_seq_num.max(if is_pending { end.seq_num } else { 0 });
            hold.checked = None;
            hold.job_end = end.seq_num;
        }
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
        if is_needed && stream.lifecycle == Lifecycle::Active { None } else { self.release(stream.id) }
    }

    /// Forgets that the holder of a stream has received anything. The next review ends the hold, unless a turn is open.
    pub(super) fn rewind(&mut self, stream: StreamId) {
        if let Some(hold) = self.holds.get_mut(&stream) {
            hold.end_seq_num = 0;
            hold.job_end = 0;
            hold.checked = None;
        }
    }

    /// Ends the hold on a stream. Returns the former holder.
    pub(super) fn release(&mut self, stream: StreamId) -> Option<MemberId> {
        let hold = self.holds.remove(&stream)?;
        let holder = self.candidate_mut(hold.tenure).expect("a holder is a candidate");
        holder.holds_count -= 1;
        let member = holder.member;
        if !holder.is_needed() {
            self.candidates.retain(Candidate::is_needed);
        }
        Some(member)
    }

    /// Returns the first held stream after `after`.
    pub(super) fn next_held(&self, after: Bound<StreamId>) -> Option<StreamId> {
        self.holds.range((after, Bound::Unbounded)).next().map(|(stream, _)| *stream)
    }

    /// Returns the status of the hold on a stream whose position is `committed`.
    pub(super) fn check(&mut self, now_us: u64, stream: StreamId, committed: u64) -> Option<HoldStatus> {
        let hold = self.holds.get_mut(&stream)?;
        let unchanged = hold.checked.filter(|(position, _)| *position == committed);
        let since_us = unchanged.map_or(now_us, |(_, since_us)| since_us);
        hold.checked = (committed < hold.end_seq_num).then_some((committed, since_us));
        let (hold, holder) = self.hold_of(stream)?;
        Some(HoldStatus {
            member: holder.member,
            tenure_end: holder.end,
            availability: holder.availability,
            end_seq_num: hold.end_seq_num,
            since_us,
            has_long_job: committed < hold.job_end,
            had_long_job: hold.job_end > 0,
        })
    }

    /// Returns the hold on a stream, which is created for `tenure` if there is none.
    fn hold_for(&mut self, tenure: Tenure, stream: StreamId, generation: u32) -> &mut Hold {
        if !self.holds.contains_key(&stream) {
            self.candidate_mut(tenure).expect("only a candidate gets streams").holds_count += 1;
        }
        self.holds.entry(stream).or_insert(Hold {
            tenure,
            end_seq_num: 0,
            generation,
            is_open: false,
            checked: None,
            job_end: 0,
        })
    }

    fn hold_of(&self, stream: StreamId) -> Option<(Hold, &Candidate)> {
        let hold = *self.holds.get(&stream)?;
        Some((hold, self.candidate(hold.tenure)?))
    }

    fn assignee(&self, stream: StreamId) -> Option<&Candidate> {
        let candidates =
            self.candidates.iter().filter(|it| it.end.is_none() && it.availability != Availability::Stopping);
        candidates.max_by_key(|it| (Reverse(it.availability), self.rank(it, stream)))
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

impl Candidate {
    const fn is_needed(&self) -> bool {
        self.end.is_none() || self.holds_count > 0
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
            members.clone().for_each(|id| _ = assignment.add(MemberId(id)));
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
