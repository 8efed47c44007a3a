//! A client that creates topics and groups in a basin which it keeps deleting and creating again.
//!
//! Most replies are not checked, because the purpose is to make replicas diverge if keyed rows are mishandled. Once the
//! basin has a new ID, its predecessor is purged, and no coordinator may still have a group of it.

use coordinators::consumer_groups::{CommitRequest, GroupKey, GroupOp, GroupRequest, GroupResponse, Membership};
use engine::event::{Op, Reply};
use model::config::BasinConfig;
use model::kafka::{TopicId, TopicName};
use model::{BasinId, BasinName, Holder, Routes};
use registry::{RegistryRequest, TopicChange, TopicRequest};

use super::group::{committed_offset, group_response};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

pub(super) struct Admin {
    routes: Routes,
    /// The IDs that the basin has had, in order.
    basins: Vec<BasinId>,
    /// The number of those whose purge a rewind may have lost.
    unchecked_count: usize,
}

/// The context of an administrative request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AdminCall {
    Change,
    /// A listing of groups, with the number of basin IDs that were known when it was sent.
    ListGroups(usize),
}

impl Admin {
    pub(super) const fn new(routes: Routes) -> Self {
        Self { routes, basins: Vec::new(), unchecked_count: 0 }
    }

    pub(super) const fn on_rewind(&mut self) {
        self.unchecked_count = self.basins.len();
    }

    pub(super) fn next_request(&self, rng: &mut Rng) -> (AdminCall, Op) {
        let name = BasinName::try_from("passing-kafka-basin").expect("valid");
        // Some requests come from a worker that still knows the previous basin.
        let basin = self.basins.iter().rev().nth(usize::from(rng.one_in(8)));
        let Some(&basin) = basin.filter(|_| !rng.one_in(8)) else {
            return (
                AdminCall::Change,
                Op::EnsureBasin { basin: name, config: BasinConfig::default(), holder: Holder::ANONYMOUS },
            );
        };
        let group = rng.pick(self.routes.data_groups());
        let op = match rng.below(60) {
            0 => Op::DeleteBasin { basin: name },
            1..8 => {
                let op = Op::consumer_group(group, GroupRequest::List { basin: None, after: None });
                return (AdminCall::ListGroups(self.basins.len()), op);
            }
            8..30 => Op::registry(RegistryRequest::Topic(topic_request(basin, rng))),
            _ => Op::consumer_group(group, group_request(basin, rng)),
        };
        (AdminCall::Change, op)
    }

    pub(super) fn on_reply(&mut self, call: AdminCall, reply: Reply) -> Result<(), ScenarioViolation> {
        if let Reply::Basin(info, _) = &reply
            && self.basins.last() < Some(&info.id)
        {
            self.basins.push(info.id);
        }
        let AdminCall::ListGroups(known_count) = call else { return Ok(()) };
        let Reply::Coordinator(_) = &reply else { return Ok(()) };
        let GroupResponse::Groups(page) = group_response(reply)? else {
            return Err(violation!("a coordinator cannot list its groups"));
        };
        let purged = self.basins.get(self.unchecked_count..known_count - 1).unwrap_or_default();
        match page.items.iter().find(|listing| purged.contains(&listing.key.basin())) {
            Some(listing) => Err(violation!("{:?} has outlived its basin", listing.key)),
            None => Ok(()),
        }
    }
}

fn topic_request(basin: BasinId, rng: &mut Rng) -> TopicRequest {
    let number = rng.below(NAMES_COUNT);
    let change = match rng.below(4) {
        0 => TopicChange::Delete,
        1 => TopicChange::Grow { partitions_count: rng.pick(&[2, 3, 4]), may_adopt: true },
        _ => {
            TopicChange::Create { partitions_count: 1, settings: Vec::new(), may_adopt: true, replication_factor: None }
        }
    };
    let name = TopicName::try_from(format!("t{number}").as_str()).expect("valid");
    TopicRequest { basin, name, id: TopicId((basin.0 * NAMES_COUNT + number).into()), validate_only: false, change }
}

fn group_request(basin: BasinId, rng: &mut Rng) -> GroupRequest {
    let key = GroupKey::new(basin, &format!("g{}", rng.below(NAMES_COUNT))).expect("valid");
    let offsets = vec![committed_offset(rng.pick(&[0, 1, 2]), 1)];
    // Some offsets expire during the run.
    let retention_ms = rng.one_in(4).then(|| rng.below(5_000));
    let commit = GroupOp::Commit(CommitRequest { retention_ms, ..CommitRequest::new(Membership::NONE, offsets) });
    GroupRequest::Group(key, if rng.one_in(5) { GroupOp::Delete } else { commit })
}

/// The number of topic names, and of group IDs.
const NAMES_COUNT: u64 = 6;
