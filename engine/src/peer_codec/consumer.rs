//! The peer encoding of the requests of consumers and subscriptions, and of their replies.

use model::consumer::{ConsumerId, ConsumerKey, ConsumerLag, ConsumerStart};

use super::{Decoder, Encoder, Wire};
use crate::event::{
    AttachmentId, ConsumerAction, ConsumerReply, ConsumerRequest, InstallState, InstalledConsumer, StreamPosition,
    SubscriptionSource, Turn, TurnPoll, TurnProgress,
};
use crate::format::codec::Malformed;

fields!(ConsumerRequest { group, action, holder });
choices!(ConsumerAction {
    1 Install { consumer, prefix, start };
    2 Uninstall(consumer);
    3 List(first);
    4 Lag(consumer);
    5 Commit { consumer, positions, term };
    6 Attach(id, source);
    7 Poll(poll);
    8 Detach(id);
});
choices!(ConsumerReply {
    1 Installed { consumers, next };
    2 Lag(lag);
    3 Committed { deleted };
    4 Turns { turns, applied_index };
    5 NotInstalled;
    6 Superseded;
    7 Detached;
    8 UnusedClass;
});
choices!(SubscriptionSource { 1 Named { consumer, epoch }; 2 Unnamed { basin, prefix, start }; });
choices!(ConsumerStart { 1 Now; 2 Earliest; });
choices!(InstallState { 1 Scanning; 2 Active; 3 Removing; });
fields!(ConsumerKey { basin, id });
fields!(ConsumerLag { streams_behind, records_behind, groups, unattached_groups, unavailable_groups });
fields!(InstalledConsumer { key, state, lag });
fields!(StreamPosition { stream, seq_num });
fields!(TurnPoll { attachment, received, progress, turns_max });
fields!(Turn { number, stream, name, seq_num, tail_seq_num, term });
fields!(TurnProgress { turn, next_seq_num });
numbers!(ConsumerId(u64), AttachmentId(u64));
