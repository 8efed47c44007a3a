//! A named consumer in the restore scenario (`millrace-sim --restore --consumers`).
//!
//! It commits most appends at once, so a catalog often lists a stream without a position, and the restore then finds
//! later records. The rule: every restored record that was never committed is delivered.

use std::collections::BTreeMap;

use engine::event::{
    AttachmentId, ConsumerAction, ConsumerReply, InstallState, MemberKey, MemberSession, Op, Reply, StreamPosition,
    Turn, TurnPoll,
};
use model::consumer::{ConsumerId, ConsumerKey, ConsumerStart, MemberId};
use model::{BasinId, GroupId, NamePrefix, StreamId};

use super::node::RestoreNode;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct RestoreConsumer {
    rng: Rng,
    key: ConsumerKey,
    /// The highest cursor that was ever sent for each stream, also in histories that a restore has ended.
    committed: BTreeMap<(GroupId, StreamId), u64>,
}

impl RestoreConsumer {
    /// Installs the consumer in `groups`, which must have no records yet.
    pub(super) fn start(
        seed: u64,
        node: &mut RestoreNode,
        basin: BasinId,
        groups: &[GroupId],
    ) -> Result<Self, ScenarioViolation> {
        let key = ConsumerKey { basin, id: ConsumerId(1) };
        let consumer = Self { rng: Rng::new(seed ^ 0x636f_6e73), key, committed: BTreeMap::new() };
        groups.iter().try_for_each(|group| consumer.install(node, *group))?;
        Ok(consumer)
    }

    /// Usually commits the end of an append.
    pub(super) fn on_appended(
        &mut self,
        node: &mut RestoreNode,
        group: GroupId,
        end: StreamPosition,
    ) -> Result<(), ScenarioViolation> {
        if self.rng.one_in(5) {
            return Ok(());
        }
        let committed = self.committed.entry((group, end.stream)).or_default();
        *committed = end.seq_num.max(*committed);
        // The client has no session, so it claims the highest term, which no restore can precede.
        let commit = ConsumerAction::Commit { consumer: self.key, positions: vec![end], term: u32::MAX };
        node.request(Op::consumer(group, commit)).map(drop)
    }

    /// Verifies that a new session receives the uncommitted ones among the restored `records` of a stream.
    pub(super) fn check_stream(
        &mut self,
        node: &mut RestoreNode,
        group: GroupId,
        stream: StreamId,
        mut records: impl Iterator<Item = u64>,
    ) -> Result<(), ScenarioViolation> {
        let committed = self.committed.get(&(group, stream)).copied().unwrap_or(0);
        let Some(first) = records.find(|seq_num| *seq_num >= committed) else { return Ok(()) };
        let Some(turns) = self.turns_until(node, group, stream)? else { return Ok(()) };
        if turns.iter().any(|turn| turn.stream == stream && turn.seq_num <= first) {
            return Ok(());
        }
        Err(violation!("record {first} of {stream:?} in {group:?} is restored and uncommitted, but not in {turns:?}"))
    }

    /// Returns the turns of a new session until `stream` has one, or until a poll returns none. Returns `None` if the
    /// group has yet to install the consumer or to scan.
    fn turns_until(
        &mut self,
        node: &mut RestoreNode,
        group: GroupId,
        stream: StreamId,
    ) -> Result<Option<Vec<Turn>>, ScenarioViolation> {
        let reply = node.request(Op::consumer(group, ConsumerAction::List(ConsumerKey::MIN)))?;
        let Reply::Consumer(ConsumerReply::Installed { consumers, .. }) = reply else {
            return Err(violation!("unexpected reply to a listing of consumers: {reply:?}"));
        };
        let Some(installed) = consumers.first().filter(|it| it.state == InstallState::Active) else {
            return self.install(node, group).map(|()| None);
        };
        if installed.lag.streams_behind == 0 {
            return Ok(Some(Vec::new()));
        }
        let attachment = AttachmentId(self.rng.below(u64::MAX));
        let member = MemberKey { consumer: self.key, id: MemberId(1) };
        let session = MemberSession {
            key: member,
            session: 1,
            name: "".into(),
            home: None,
            commit_timeout_s: u32::MAX,
            concurrency: 1,
        };
        node.request(Op::consumer(group, ConsumerAction::Attach(attachment, session)))?;
        // A stream whose records are in the tier gets its turn after a lookup, which may outlast the first poll.
        let mut turns = Vec::<Turn>::new();
        while !turns.iter().any(|turn| turn.stream == stream) {
            let poll = TurnPoll { received: turns.len() as u64, ..TurnPoll::first(member, attachment) };
            let reply = node.request(Op::consumer(group, ConsumerAction::Poll(poll)))?;
            let Reply::Consumer(ConsumerReply::Turns(next)) = reply else {
                return Err(violation!("unexpected reply to a poll: {reply:?}"));
            };
            if next.is_empty() {
                break;
            }
            turns.extend(next);
        }
        Ok(Some(turns))
    }

    /// Sends the request with which the reconciler repairs a group whose catalog predates the consumer.
    fn install(&self, node: &mut RestoreNode, group: GroupId) -> Result<(), ScenarioViolation> {
        let prefix = NamePrefix::of_stream("s").expect("valid");
        let start = ConsumerStart::Earliest;
        node.request(Op::consumer(group, ConsumerAction::Install { consumer: self.key, prefix, start })).map(drop)
    }
}
