//! The history of one consumer group: its commits and its generations.
//!
//! The offset of each partition must behave like a linearizable register. Every commit carries its number as its leader
//! epoch, so a fetched offset identifies its commit. A commit is *visible* once it has been acknowledged or fetched. A
//! fetch must not return a commit that was visible before another visible commit of that partition was even sent.

use std::collections::BTreeMap;

use bytes::Bytes;
use coordinators::CoordinatorResponse;
use coordinators::consumer_groups::{
    CommitRequest, CommittedOffset, GroupKey, GroupOp, GroupRequest, GroupResponse, Membership, TopicPartition,
};
use engine::event::{BasinInfo, Op, Reply};
use model::kafka::{ErrorCode, TopicName};
use model::{Failure, GroupId, Outcome, Routes, Slot};

use super::partition::{TOPIC_ID, TOPIC_NAME};
use crate::rewind::{Marks, Rewind};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct GroupHistory {
    key: GroupKey,
    group: GroupId,
    /// All commits, in the order in which they were sent.
    commits: Vec<Commit>,
    /// For each partition, the number of the latest visible commit.
    latest: BTreeMap<u32, usize>,
    /// The leader of each generation.
    leaders: BTreeMap<i32, String>,
    /// The tag of the assignment of each generation.
    assignments: BTreeMap<i32, Bytes>,
    marks: Marks<GroupMark>,
    pub(super) commits_count: u64,
}

#[derive(Clone, Default)]
struct GroupMark {
    latest: BTreeMap<u32, usize>,
    generation: i32,
}

struct Commit {
    offsets: BTreeMap<u32, i64>,
    /// The number of commits that had been sent when this one became visible.
    visible_at: Option<usize>,
    is_refused: bool,
}

/// The context of a request to the group coordinator.
#[derive(Debug)]
pub(crate) enum GroupCall {
    /// A commit, with its number. The flag is true if its generation had already been replaced.
    Commit(usize, bool),
    /// A fetch, with the latest visible commits when it was sent.
    Fetch(BTreeMap<u32, usize>),
    /// A join, with the latest generation when it was sent.
    Join(i32),
    /// A sync in this generation.
    Sync(i32),
    /// A heartbeat. The flag is true if its generation had already been replaced.
    Heartbeat(bool),
    Leave,
}

impl GroupHistory {
    pub(super) fn new(routes: &Routes, basin: &BasinInfo, index: usize) -> Self {
        let name = format!("group-{index}");
        Self {
            key: GroupKey::new(basin.id, &name).expect("valid"),
            group: routes.group(Slot::of_consumer_group(&basin.name, &name)),
            commits: Vec::new(),
            latest: BTreeMap::new(),
            leaders: BTreeMap::new(),
            assignments: BTreeMap::new(),
            marks: Marks::default(),
            commits_count: 0,
        }
    }

    pub(super) fn generations_count(&self) -> u64 {
        self.assignments.len() as u64
    }

    /// Returns the latest generation that any member has joined.
    pub(super) fn generation(&self) -> i32 {
        self.leaders.last_key_value().map_or(0, |(generation, _)| *generation)
    }

    pub(super) fn mark(&mut self, written_index: &impl Fn(GroupId) -> u64) {
        let mark = GroupMark { latest: self.latest.clone(), generation: self.generation() };
        self.marks.push(written_index(self.group), mark);
    }

    /// Forgets the commits and the generations that a rewind may lose.
    pub(super) fn rewind(&mut self, rewind: Rewind) {
        if rewind.group != self.group {
            return;
        }
        let kept = self.marks.rewind(rewind.index).cloned().unwrap_or_default();
        self.leaders.retain(|generation, _| *generation <= kept.generation);
        self.assignments.retain(|generation, _| *generation < kept.generation);
        self.latest = kept.latest;
        // The survivor also applies entries that the lost nodes had overwritten.
        self.commits.iter_mut().for_each(|commit| commit.is_refused = false);
    }

    pub(super) fn op(&self, op: GroupOp) -> Op {
        Op::consumer_group(self.group, GroupRequest::Group(self.key.clone(), op))
    }

    pub(super) fn fetch(&self) -> (GroupCall, Op) {
        (GroupCall::Fetch(self.latest.clone()), self.op(GroupOp::FetchAllOffsets { after: None }))
    }

    /// Returns a commit of offsets by partition, each with this much metadata.
    pub(super) fn commit(
        &mut self,
        member: Membership,
        offsets: BTreeMap<u32, i64>,
        metadata_bytes: usize,
    ) -> (GroupCall, Op) {
        let number = self.commits.len();
        let is_fenced = (0..self.generation()).contains(&member.generation);
        let committed = |(index, offset): (&u32, &i64)| CommittedOffset {
            leader_epoch: i32::try_from(number).expect("a run has fewer commits"),
            metadata: vec![b'm'; metadata_bytes].into(),
            ..committed_offset(*index, *offset)
        };
        let request = CommitRequest::new(member, offsets.iter().map(committed).collect());
        self.commits.push(Commit { offsets, visible_at: None, is_refused: false });
        (GroupCall::Commit(number, is_fenced), self.op(GroupOp::Commit(request)))
    }

    /// Returns a commit by a tool. Together, such commits fill several pages of rows, and are rarely overwritten soon.
    pub(super) fn commit_random(&mut self, rng: &mut Rng) -> (GroupCall, Op) {
        let partition =
            |_| (u32::try_from(rng.below(TOOL_PARTITIONS)).expect("small"), rng.below(1 << 40).cast_signed());
        let offsets = (0..2).map(partition).collect();
        self.commit(Membership::NONE, offsets, rng.index(4_000))
    }

    /// Checks a reply. Returns the coordinator's response, or `None` after a transient failure.
    pub(super) fn on_reply(
        &mut self,
        call: &GroupCall,
        reply: Reply,
    ) -> Result<Option<GroupResponse>, ScenarioViolation> {
        if let Reply::Failed(Failure::Unavailable(unavailable)) = &reply {
            if let (GroupCall::Commit(number, _), Outcome::NotApplied) = (call, unavailable.outcome()) {
                self.on_commit_refused(*number)?;
            }
            return Ok(None);
        }
        let response = group_response(reply)?;
        match (call, &response) {
            (GroupCall::Commit(number, _), GroupResponse::Failed(_)) => self.on_commit_refused(*number)?,
            (GroupCall::Commit(number, false), GroupResponse::PerItem(codes))
                if codes.iter().all(|code| *code == ErrorCode::None) =>
            {
                self.commits_count += 1;
                self.make_visible(*number);
            }
            (GroupCall::Commit(number, true), GroupResponse::PerItem(_)) => {
                return Err(violation!("{} accepts commit {number} from an earlier generation", self.key.id()));
            }
            (GroupCall::Fetch(latest), GroupResponse::Offsets { page, .. }) => {
                self.check_offsets(latest, &page.items)?
            }
            (GroupCall::Join(known), GroupResponse::Joined(joined)) if joined.generation >= *known => {
                let leader = self.leaders.entry(joined.generation).or_insert_with(|| joined.leader.clone());
                if *leader != joined.leader {
                    return Err(violation!("generation {} of {} has two leaders", joined.generation, self.key.id()));
                }
            }
            (GroupCall::Sync(generation), GroupResponse::Synced(synced)) => {
                let tag = synced.assignment.slice(..synced.assignment.len().min(ASSIGNMENT_TAG_BYTES));
                if *self.assignments.entry(*generation).or_insert_with(|| tag.clone()) != tag {
                    return Err(violation!("generation {generation} of {} has two assignments", self.key.id()));
                }
            }
            (GroupCall::Join(_), GroupResponse::MemberIdRequired(_) | GroupResponse::Failed(_))
            | (GroupCall::Sync(_) | GroupCall::Heartbeat(_), GroupResponse::Failed(_))
            | (GroupCall::Heartbeat(false), GroupResponse::Done)
            | (GroupCall::Leave, _) => {}
            _ => return Err(violation!("{} must not respond to {call:?} with {response:?}", self.key.id())),
        }
        Ok(Some(response))
    }

    fn on_commit_refused(&mut self, number: usize) -> Result<(), ScenarioViolation> {
        self.commits[number].is_refused = true;
        match self.commits[number].visible_at {
            Some(_) => Err(violation!("commit {number} of {} was fetched and then refused", self.key.id())),
            None => Ok(()),
        }
    }

    fn make_visible(&mut self, number: usize) {
        let sent_count = self.commits.len();
        self.commits[number].visible_at.get_or_insert(sent_count);
        for partition in self.commits[number].offsets.keys() {
            let latest = self.latest.entry(*partition).or_default();
            *latest = number.max(*latest);
        }
    }

    fn check_offsets(
        &mut self,
        latest: &BTreeMap<u32, usize>,
        offsets: &[CommittedOffset],
    ) -> Result<(), ScenarioViolation> {
        let name = self.key.id().to_owned();
        if let Some(lost) = latest.keys().find(|index| offsets.iter().all(|it| it.partition.index != **index)) {
            return Err(violation!("{name} has lost its committed offset for partition {lost}"));
        }
        for fetched in offsets {
            let index = fetched.partition.index;
            let number = usize::try_from(fetched.leader_epoch).unwrap_or(usize::MAX);
            let commit = self.commits.get(number).filter(|it| it.offsets.get(&index) == Some(&fetched.offset));
            let Some(commit) = commit.filter(|commit| !commit.is_refused) else {
                return Err(violation!(
                    "{name} has commit {number} for partition {index}, which was refused or not sent"
                ));
            };
            if let Some((_, later)) = commit.visible_at.zip(latest.get(&index)).filter(|(at, later)| at <= *later) {
                return Err(violation!("partition {index} of {name} has regressed from commit {later} to {number}"));
            }
            self.make_visible(number);
        }
        Ok(())
    }
}

/// Returns an offset of the workload's topic without metadata.
pub(super) fn committed_offset(index: u32, offset: i64) -> CommittedOffset {
    let partition = TopicPartition { topic: TopicName::try_from(TOPIC_NAME).expect("valid"), index };
    CommittedOffset { partition, topic_id: TOPIC_ID, offset, leader_epoch: -1, metadata: Bytes::new() }
}

/// Returns the response of the group coordinator in a reply.
pub(super) fn group_response(reply: Reply) -> Result<GroupResponse, ScenarioViolation> {
    if let Reply::Coordinator(response) = &reply
        && let CoordinatorResponse::Groups(response) = &**response
    {
        return Ok(response.clone());
    }
    Err(violation!("unexpected reply from a group coordinator: {reply:?}"))
}

/// An assignment starts with this many random bytes, which are the same for all members.
pub(super) const ASSIGNMENT_TAG_BYTES: usize = size_of::<u64>();

/// The number of partitions for which a tool commits offsets.
const TOOL_PARTITIONS: u64 = 40;
