//! The final read of the streams that the consumers have followed. It must find every retained record.

use engine::event::{Op, Read, ReadLimits, ReadStart, Reply, Target};
use model::claim::CreateToken;
use model::{Holder, StreamName};

use super::ConsumerWorkload;
use super::history::StreamHistory;
use crate::cluster::Cluster;
use crate::violation::{ScenarioViolation, violation};

/// A stream that was never deleted, and what its clients have observed.
pub(in crate::cluster) struct FollowedStream {
    target: Target,
    history: StreamHistory,
}

impl ConsumerWorkload {
    pub(super) fn into_followed_streams(self) -> Vec<FollowedStream> {
        let existing = self.history.into_streams().filter(|(_, it)| !it.may_be_deleted && !it.name.is_empty());
        let followed = existing.map(|((group, id), history)| {
            let target = Target {
                group,
                basin_id: self.basin.id,
                basin: self.basin.name.clone(),
                stream: StreamName::try_from(history.name.as_str()).expect("valid"),
                holder: Holder::ANONYMOUS,
                stream_id: Some(id),
                create_token: CreateToken::default(),
            };
            FollowedStream { target, history }
        });
        followed.collect()
    }
}

impl Cluster {
    pub(in crate::cluster) fn verify_followed_streams(&mut self) -> Result<(), ScenarioViolation> {
        let mut streams = std::mem::take(&mut self.followed_streams);
        streams.iter_mut().try_for_each(|stream| self.verify_followed_stream(stream))?;
        self.followed_streams = streams;
        Ok(())
    }

    fn verify_followed_stream(&mut self, stream: &mut FollowedStream) -> Result<(), ScenarioViolation> {
        let FollowedStream { target, history } = stream;
        let mut next = history.trimmed;
        while next < history.acked_end {
            let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
            let read = Op::Read(Read::new(target.clone(), ReadStart::SeqNum(next), limits));
            let reply = self.send_with_retries(&read)?;
            let batches = if let Reply::Read(read) = &reply { &read.batches[..] } else { &[] };
            if batches.is_empty() {
                return Err(violation!("the read of record {next} of `{}` gets {reply:?}", history.name));
            }
            for batch in batches {
                next = history.check_records(next, &batch.runs, false)?;
            }
        }
        Ok(())
    }
}
