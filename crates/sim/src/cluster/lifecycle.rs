//! Stream lifecycle churn: streams are created, filled, reconfigured, expired and deleted, in a basin that is itself
//! dropped and recreated.
//!
//! Replies are not checked. The purpose is to verify that all replicas reach the same state.

use std::sync::Arc;

use engine::event::{Append, Op, Reply, StreamSpec, Target};
use model::config::{BasinConfig, Patch, StreamReconfiguration};
use model::omitted_limits::OmittedLimits;
use model::{BasinId, BasinName, Holder, RetentionPolicy, Slot, StreamConfig, StreamName};

use super::{Actor, Cluster};
use crate::payload::{self, BODY_BYTES_MIN, RecordSpec};

/// The client that creates and deletes short-lived streams.
#[derive(Default)]
pub(super) struct StreamChurner {
    basin: Option<BasinId>,
    pending_token: Option<u64>,
}

impl Cluster {
    pub(super) fn drive_churner(&mut self) {
        let after_us = self.think_us(2);
        self.schedule_actor(Actor::StreamChurner, after_us);
        if !self.has_faults {
            return;
        }
        if let Some(Reply::Basin(info, _)) =
            self.churner.pending_token.take().and_then(|token| self.replies.remove(&token))
        {
            self.churner.basin = Some(info.id);
        }
        let op = self.next_change();
        let Some(node) = self.any_running_node() else { return };
        let token = self.next_token(node);
        self.churner.pending_token = Some(token);
        self.submit(node, token, op);
    }

    fn next_change(&mut self) -> Op {
        let basin = BasinName::try_from("passing-basin").expect("valid");
        let Some(basin_id) = self.churner.basin.filter(|_| !self.rng.one_in(200)) else {
            return Op::EnsureBasin { basin, config: BasinConfig::default(), holder: Holder::ANONYMOUS };
        };
        let stream = StreamName::try_from(format!("x{}", self.rng.below(CHURN_STREAMS)).as_str()).expect("valid");
        let group = self.routes.group(Slot::of(&basin, &stream));
        let target = Target {
            group,
            basin_id,
            basin: basin.clone(),
            stream,
            stream_id: None,
            create_token: model::claim::CreateToken::default(),
            holder: Holder::ANONYMOUS,
        };
        match self.rng.below(40) {
            0 => Op::DeleteBasin { basin },
            1..4 => Op::DeleteStream { target },
            4..7 => Op::EnsureStream { target, spec: self.churn_spec(), omitted: OmittedLimits::NONE },
            7..9 => Op::ReconfigureStream {
                target,
                change: Box::new(StreamReconfiguration {
                    retention: Patch::Set(RetentionPolicy::AgeSecs(1 + self.rng.below(10))),
                    delete_on_empty_min_age_secs: Patch::Set(self.rng.below(5)),
                    ..StreamReconfiguration::default()
                }),
                defaults: StreamConfig::default(),
            },
            _ => {
                let parts = [RecordSpec::Data(BODY_BYTES_MIN + self.rng.skewed(2_000, 1), None)];
                self.last_token += 1;
                let batch = payload::batch(self.last_token, &parts, None);
                let create = Some(self.churn_spec());
                Op::Append(Append { create, ..Append::new(target, batch) })
            }
        }
    }

    fn churn_spec(&mut self) -> StreamSpec {
        let config = self.churn_config().resolve(&StreamConfig::default());
        StreamSpec { config: Arc::new(config), cipher: None }
    }

    fn churn_config(&mut self) -> StreamConfig {
        StreamConfig {
            retention: self.rng.one_in(2).then_some(RetentionPolicy::AgeSecs(1 + self.rng.below(10))),
            delete_on_empty_min_age_secs: self.rng.one_in(3).then_some(1 + self.rng.below(5)),
            ..StreamConfig::default()
        }
    }
}

/// Number of short-lived stream names.
const CHURN_STREAMS: u64 = 8;
