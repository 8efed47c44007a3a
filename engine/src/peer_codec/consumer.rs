//! The peer encoding of the requests of consumers and subscriptions, and of their replies.

use model::consumer::{
    ConsumerId, ConsumerKey, ConsumerLag, ConsumerStart, FailureCause, FailureReason, MemberId, MemberStatus,
    RetryCause, StreamFailure, StreamLag,
};

use super::{Decoder, Encoder, Wire};
use crate::event::{
    AttachmentId, Availability, ConsumerAction, ConsumerReply, ConsumerRequest, Expiry, Extension, FailedEvent,
    InstallState, InstalledConsumer, Lane, LongJob, MemberKey, MemberReport, MemberSession, ProbeKind, Retry,
    ReturnedEvent, SeekPage, SessionNotice, StreamPosition, StreamRange, StreamSelection, Turn, TurnEnd, TurnPoll,
    TurnProgress,
};
use crate::format::codec::Malformed;

fields!(ConsumerRequest { group, action, holder });
choices!(ConsumerAction {
    1 Install { consumer, prefix, start };
    2 Uninstall(consumer);
    3 List(first);
    9 Describe(consumer);
    10 Backlog { consumer, from, records_min, limit };
    11 Ranges(consumer, selection);
    30 FenceSeeks(consumer, claim);
    31 Seek(consumer, page);
    13 Commit { consumer, positions, term };
    14 Heartbeat { member, is_own, report };
    15 Leave(member);
    16 Attach(id, session);
    17 Poll(poll);
    18 Detach(member, id, progress);
    19 Fail { member, events, term };
    32 Return { member, events };
});
choices!(ConsumerReply {
    9 Installed { consumers, next };
    10 Description { lag, members };
    11 Backlog { streams, next };
    12 Ranges { streams, next };
    13 Committed { deleted, stale, refused };
    30 Superseded(claim);
    31 PositionDiffers(position);
    14 Turns(turns);
    15 Notice(notice);
    5 NotInstalled;
    16 AtLimit;
    17 Expired(expiry);
    7 Detached;
    8 UnusedClass;
});
choices!(Availability { 0 Ready; 1 Stopping; 2 Busy; });
choices!(ConsumerStart { 1 Now; 2 Earliest; });
choices!(Expiry { 1 Replaced; 2 Silent; 3 Stuck; });
choices!(FailureCause { 1 Reported; 2 TimedOut; 3 MemberLost; 4 Unreadable; });
choices!(Lane { 1 Fast; 2 Slow; });
choices!(TurnEnd { 1 At(seq_num); 2 Unreadable(reason); 3 Dropped; });
choices!(InstallState { 1 Scanning; 2 Active; 3 Removing; });
choices!(StreamSelection { 1 One(name); 2 After(name); });
fields!(ConsumerKey { basin, id });
fields!(ConsumerLag {
    streams_behind,
    records_behind,
    oldest_age_s,
    deleted_records,
    trimmed_records,
    failing_streams,
    members_count,
    is_partial
});
fields!(InstalledConsumer { key, state, lag, is_over_budget });
fields!(MemberKey { consumer, id });
fields!(MemberSession { key, session, name, home, commit_timeout_s, concurrency });
fields!(MemberStatus { id, name, uncommitted_streams });
fields!(SeekPage { claim, targets, if_position });
fields!(StreamLag { name, position, records_behind, age_s, member, failure });
fields!(StreamPosition { stream, seq_num, generation, since_s });
fields!(StreamRange { stream, name, first_seq_num, tail, is_behind });
fields!(TurnPoll { member, attachment, received, progress, turns_max, slow_turns_max, notices_seen, extension });
fields!(Turn { number, stream, name, seq_num, tail_seq_num, term, generation, uncommitted_count, lane, retry });
fields!(TurnProgress { turn, end });
fields!(Extension { long_jobs, covers_all, availability });
fields!(FailedEvent { end, start_seq_num, attempt, delay_ms, reason });
fields!(LongJob { group, end, weight });
fields!(MemberReport { session, finished, long_jobs, availability, committed_offset, probed_offset });
fields!(ReturnedEvent { end, start_seq_num, term, session, offset });
fields!(SessionNotice { number, recalled_below, report });
fields!(StreamFailure { cause, attempts, retry_in_ms, reason });
numbers!(ConsumerId(u64), MemberId(u64), AttachmentId(u64));

impl Wire for FailureReason {
    fn put(&self, out: &mut Encoder) {
        out.head.bytes(self.as_str().as_bytes());
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        from.head.str().map(Self::new)
    }
}

/// The last byte has the index in [`PROBES`] in its lower four bits, and that in [`CAUSES`] in the upper ones.
impl Wire for Retry {
    fn put(&self, out: &mut Encoder) {
        self.failures_count.put(out);
        self.single_below.put(out);
        out.head.u8(tag_of(&PROBES, &self.probe) | tag_of(&CAUSES, &self.cause) << 4);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let failures_count = Wire::get(from)?;
        let single_below = Wire::get(from)?;
        let tags = usize::from(from.head.u8()?);
        let probe = *PROBES.get(tags & 0xf).ok_or(Malformed)?;
        let cause = *CAUSES.get(tags >> 4).ok_or(Malformed)?;
        Ok(Self { failures_count, single_below, probe, cause })
    }
}

fn tag_of<T: PartialEq>(values: &[T], value: &T) -> u8 {
    (0..).zip(values).find_map(|(tag, other)| (other == value).then_some(tag)).expect("every value has a tag")
}

const PROBES: [Option<ProbeKind>; 3] = [None, Some(ProbeKind::Staggered), Some(ProbeKind::Exclusive)];
const CAUSES: [Option<RetryCause>; 5] = [
    None,
    Some(RetryCause::Reported),
    Some(RetryCause::TimedOut),
    Some(RetryCause::MemberLost),
    Some(RetryCause::Crashed),
];
