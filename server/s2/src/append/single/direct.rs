//! The usual append of Millrace's clients, which is sent to its shard at once.
//!
//! It names its stream by ID, has a writer and needs no encryption. Little state then remains while it waits. That
//! matters because a worker has thousands of appends in flight, whose memory leaves the CPU's caches meanwhile.

use std::sync::Arc;

use api::ApiError;
use api::grpc::append::AppendInput;
use api::grpc::v1;
use engine::call::Call as _;
use engine::event::{Append, BasinInfo, Op};
use model::{Failure, GroupId, Slot, StreamName, Unavailable, lost_found};
use node::append_timing::AppendSource;
use node::auth::Access;
use node::service::encryption;
use node::shard_client::caller::AppendCaller;
use node::shard_client::locate::is_routed;
use node::shard_client::{AuthorizedClient, PendingReply};

use super::{CallerOptions, NamedAppend, SingleRequest};
use crate::append::epoch::{append_error, authorize_identity};
use crate::append::{STREAM_CONFIG, admit_batch, expect_appended, generation_in, record_append};

/// An append that waits for the reply of its shard.
pub(crate) struct DirectAppend {
    reply: PendingReply,
    /// In a cluster, a copy for the next leader.
    retry: Option<Box<Append>>,
    access: Access,
    basin: Arc<BasinInfo>,
    stream: StreamName,
    group: GroupId,
    metered_bytes: u64,
    options: CallerOptions,
}

impl<'a> SingleRequest<'a> {
    /// Returns the generation of the stream if the append can be sent at once. This has no effect.
    pub(super) fn direct_generation(self, NamedAppend { basin, stream, input, .. }: &NamedAppend) -> Option<u32> {
        let services = &self.worker.services;
        // The audit log records commands, once for all attempts.
        let is_plain = input.identity.writer.is_some()
            && services.knows_features_of(&input.identity)
            && !input.batch.has_commands()
            && !self.headers.contains_key(&encryption::HEADER)
            && !self.headers.contains_key(&STREAM_CONFIG)
            && !basin.as_str().starts_with(lost_found::BASIN);
        let generation = generation_in(services.router.group(Slot::of(basin, stream)), input.destination.stream_id);
        generation.filter(|_| is_plain && input.destination.stream_id != 0 && services.has_fresh_metadata(basin))
    }

    pub(super) fn start_direct(self, append: NamedAppend, generation: u32) -> Result<DirectAppend, ApiError> {
        let services = &self.worker.services;
        let (access, basin) = self.authorize_append(&append)?;
        let NamedAppend { stream, input: AppendInput { batch, conditions, identity, .. }, options, .. } = append;
        admit_batch(self.worker, &access, &basin, &stream, &batch)?;
        let metered_bytes = batch.metered_bytes().into();
        let target = services.router.target(&basin, stream.clone()).with_generation(generation);
        let group = target.group;
        let append = Append {
            match_seq_num: conditions.match_seq_num,
            fencing_token: conditions.fencing_token,
            identity: authorize_identity(identity, &access, &target).boxed(),
            ..Append::new(target, batch)
        };
        let retry = services.shard_client.has_peers().then(|| Box::new(append.clone()));
        let client = self.shard_client(&access, options.deadline_us);
        let reply = client.submit(Op::Append(append)).map_err(Failure::from)?;
        Ok(DirectAppend { reply, retry, access, basin, stream, group, metered_bytes, options })
    }

    /// Waits until the append is durable.
    pub(crate) async fn finish_direct(self, mut append: DirectAppend) -> Result<v1::AppendResponse, ApiError> {
        let outcome = match (Append::result_of((&mut append.reply).await), append.retry.take()) {
            (Err(Failure::Unavailable(Unavailable::NotLeader)), Some(retry)) => {
                Box::pin(self.shard_client(&append.access, append.options.deadline_us).request(*retry)).await
            }
            (outcome, _) => outcome,
        };
        let target = || self.worker.services.router.target(&append.basin, append.stream.clone());
        let outcome = outcome.map_err(|failure| append_error(self.worker, &append.access, &target(), failure))?;
        let appended = expect_appended(outcome, self.headers, target)?;
        let DirectAppend { access, basin, stream, group, metered_bytes, options, .. } = &append;
        let source = AppendSource { access, basin: &basin.name, stream, options: options.timing };
        let acknowledged = record_append(self.worker, self.connection, basin.id, source, appended, *metered_bytes);
        Ok(self.response(&acknowledged, *group, *metered_bytes))
    }

    fn shard_client(self, access: &'a Access, deadline_us: Option<u64>) -> AuthorizedClient<'a> {
        let caller = AppendCaller { connection: &self.connection.caller, deadline_us };
        self.worker.services.shard_client.authorized(access).routed(is_routed(self.headers)).called_by(Some(caller))
    }
}
