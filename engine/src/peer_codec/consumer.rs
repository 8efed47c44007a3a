//! The peer encoding of the requests of consumers and subscriptions, and of their replies.

use model::consumer::{ConsumerId, ConsumerKey, ConsumerLag, ConsumerStart, MemberId, MemberStatus, StreamLag};

use super::{Decoder, Encoder, Wire};
use crate::event::{
    AttachmentId, ConsumerAction, ConsumerReply, ConsumerRequest, Expiry, InstallState, InstalledConsumer, MemberKey,
    MemberSession, SeekPage, StreamPosition, StreamRange, StreamSelection, Turn, TurnPoll, TurnProgress,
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
    14 Heartbeat { member, cursors_hash };
    15 Progress(member);
    16 Attach(id, session);
    17 Poll(poll);
    18 Detach(member, id);
});
choices!(ConsumerReply {
    9 Installed { consumers, next };
    10 Description { lag, members };
    11 Backlog { streams, next };
    12 Ranges { streams, next };
    13 Committed { deleted, stale };
    30 Superseded(claim);
    31 PositionDiffers(position);
    14 Turns(turns);
    15 ProgressDue;
    5 NotInstalled;
    16 AtLimit;
    17 Expired(expiry);
    7 Detached;
    8 UnusedClass;
});
choices!(ConsumerStart { 1 Now; 2 Earliest; });
choices!(Expiry { 1 Replaced; 2 Silent; });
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
fields!(MemberSession { key, session, name, home, commit_timeout_s });
fields!(MemberStatus { id, name, uncommitted_streams, is_stalled });
fields!(SeekPage { claim, targets, if_position });
fields!(StreamLag { name, position, records_behind, age_s, member });
fields!(StreamPosition { stream, seq_num, generation, since_s });
fields!(StreamRange { stream, name, first_seq_num, tail, is_behind });
fields!(TurnPoll { member, attachment, received, progress, turns_max });
fields!(Turn { number, stream, name, seq_num, tail_seq_num, term, generation });
fields!(TurnProgress { turn, next_seq_num });
numbers!(ConsumerId(u64), MemberId(u64), AttachmentId(u64));
