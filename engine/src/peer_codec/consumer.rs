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
numbers!(ConsumerId(u64), MemberId(u64), AttachmentId(u64));

impl Wire for FailureReason {
    fn put(&self, out: &mut Encoder) {
        out.head.bytes(self.as_str().as_bytes());
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        from.head.str().map(Self::new)
    }
}

/// The first byte has 1 plus the index in [`FAILURE_CAUSES`], and the flag [`REPORTED_ALONE`].
impl Wire for StreamFailure {
    fn put(&self, out: &mut Encoder) {
        let flag = if self.was_reported_alone { REPORTED_ALONE } else { 0 };
        out.head.u8((1 + tag_of(&FAILURE_CAUSES, &self.cause)) | flag);
        self.attempts.put(out);
        self.retry_in_ms.put(out);
        self.reason.put(out);
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let tag = from.head.u8()?;
        let index = (tag & !REPORTED_ALONE).checked_sub(1).ok_or(Malformed)?;
        let cause = *FAILURE_CAUSES.get(usize::from(index)).ok_or(Malformed)?;
        let attempts = Wire::get(from)?;
        let retry_in_ms = Wire::get(from)?;
        let reason = Wire::get(from)?;
        Ok(Self { cause, attempts, was_reported_alone: tag & REPORTED_ALONE != 0, retry_in_ms, reason })
    }
}

/// The byte after `single_below` has the index in [`PROBES`] in its lower three bits, the flag [`HAS_FAILURES`], and
/// the index in [`CAUSES`] in its upper four bits.
impl Wire for Retry {
    fn put(&self, out: &mut Encoder) {
        self.attempts_count.put(out);
        self.single_below.put(out);
        let flag = if self.failures_count > 0 { HAS_FAILURES } else { 0 };
        out.head.u8(tag_of(&PROBES, &self.probe) | flag | tag_of(&CAUSES, &self.cause) << 4);
        if self.failures_count > 0 {
            self.failures_count.put(out);
        }
    }

    fn get(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let attempts_count = Wire::get(from)?;
        let single_below = Wire::get(from)?;
        let tags = from.head.u8()?;
        let probe = *PROBES.get(usize::from(tags & 0x7)).ok_or(Malformed)?;
        let cause = *CAUSES.get(usize::from(tags >> 4)).ok_or(Malformed)?;
        let failures_count = if tags & HAS_FAILURES == 0 { 0 } else { Wire::get(from)? };
        Ok(Self { attempts_count, failures_count, single_below, probe, cause })
    }
}

fn tag_of<T: PartialEq>(values: &[T], value: &T) -> u8 {
    (0..).zip(values).find_map(|(tag, other)| (other == value).then_some(tag)).expect("every value has a tag")
}

/// Announces the field `failures_count`. Peer protocol 13 lacks both of these flags.
const HAS_FAILURES: u8 = 0x08;
const REPORTED_ALONE: u8 = 0x80;
const FAILURE_CAUSES: [FailureCause; 4] =
    [FailureCause::Reported, FailureCause::TimedOut, FailureCause::MemberLost, FailureCause::Unreadable];
const PROBES: [Option<ProbeKind>; 3] = [None, Some(ProbeKind::Staggered), Some(ProbeKind::Exclusive)];
const CAUSES: [Option<RetryCause>; 5] = [
    None,
    Some(RetryCause::Reported),
    Some(RetryCause::TimedOut),
    Some(RetryCause::MemberLost),
    Some(RetryCause::Crashed),
];
