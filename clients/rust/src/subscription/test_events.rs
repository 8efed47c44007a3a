//! Responses for the tests of a member, and views of its next commit. A cursor is the text `STREAM_ID:END_SEQ_NUM`.

use std::ops::Range;

use tokio::time::Instant;

use super::event::Receipt;
use super::jobs::Jobs;
use super::member::Member;
use super::pending::Chunk;
use crate::proto::{
    Delivery, EventFailure, Heartbeat, MemberReport, ReadResponse, SequencedRecord, SubscribeResponse,
    subscribe_response,
};

/// Returns the member `first` in its session 1.
pub(super) fn joined(jobs: Option<Jobs>) -> Member {
    let mut member = Member::new(jobs);
    member.start_session(heartbeat("first", 1));
    member
}

pub(super) fn heartbeat(member_id: &str, session_id: u64) -> Heartbeat {
    Heartbeat { member_id: member_id.to_owned(), session_id }
}

/// Returns a batch whose weight is its number of records, and which requests a report after 10.
pub(super) fn batch(stream_id: u64, seq_nums: Range<u64>) -> SubscribeResponse {
    let end_seq_num = seq_nums.end;
    let records: Vec<_> = seq_nums.map(|seq_num| SequencedRecord { seq_num, ..SequencedRecord::default() }).collect();
    let weight = u32::try_from(records.len().max(1)).expect("a test has few records");
    SubscribeResponse {
        stream_id,
        end_seq_num,
        cursor: format!("{stream_id}:{end_seq_num}").into(),
        event: Some(subscribe_response::Event::Batch(ReadResponse { records, ..ReadResponse::default() })),
        delivery: Some(Delivery { attempt: 1, weight, report_after: 10, ..Delivery::default() }),
        ..SubscribeResponse::default()
    }
}

/// Returns the receipt of the event that the application receives, if there is one.
pub(super) fn deliver(member: &mut Member, response: SubscribeResponse) -> Option<Receipt> {
    member.finish_current();
    member.receive(response, Instant::now())?.receipt
}

pub(super) fn report(member: &Member) -> MemberReport {
    member.request(&Chunk::default()).message.report.expect("the member has an ID")
}

pub(super) fn finished(member: &Member) -> u64 {
    report(member).finished
}

/// Returns the pending cursors, in the order of their sessions and streams.
pub(super) fn cursors(member: &Member) -> Vec<String> {
    let cursors: Vec<_> = member.pending().chunks().iter().flat_map(Chunk::cursors).collect();
    cursors.iter().rev().map(|cursor| String::from_utf8_lossy(cursor).into_owned()).collect()
}

pub(super) fn failures(member: &Member) -> Vec<EventFailure> {
    member.pending().chunks().iter().flat_map(Chunk::failures).collect()
}
