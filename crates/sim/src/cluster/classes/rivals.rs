//! Two streams of one name after a rewind, in the last phase of `--classes`.
//!
//! The disk with the names is copied. Clients then delete streams, and create others of any class under their names,
//! sometimes in a recreated basin. The copy returns, and abandons that history, which the class shards have kept. The
//! rules:
//!
//! - a Native stream of the copy keeps its name and its records;
//! - a Standard or Express stream keeps its name unless such a stream has it, or its basin is lost;
//! - every other one is in the lost-and-found basin after a sweep, with its records, also after a restart;
//! - a stream that is deleted and created again is empty, even if no sweep has run;
//! - the streams of the lost-and-found basin can be deleted.

use std::collections::BTreeMap;
use std::ops::Range;

use engine::event::{Op, Provision, Read, ReadLimits, ReadStart, Reply, Target};
use engine::storage_class::ClaimSweep;
use model::config::MeteredClass;
use model::lost_found::{self, FormerName};
use model::{BasinId, Failure, GroupId, NamePrefix, Rejected, StreamId};

use super::clients::{CLASSES, ClientOpKind, basin_name};
use super::{CLIENTS, ClassSim};
use crate::violation::{ScenarioViolation, violation};

/// A stream with acknowledged records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KnownStream {
    class: MeteredClass,
    id: StreamId,
    records_count: u64,
}

type Streams = BTreeMap<usize, KnownStream>;

impl ClassSim {
    /// Runs the phase. The basin must be empty, and no fault may be active.
    pub(super) fn verify_rivals(&mut self) -> Result<(), ScenarioViolation> {
        let mut streams = Streams::new();
        self.change_streams(&mut streams)?;
        let copy = self.copy_name_shard();
        let copied_basin = self.basin;
        let mut named: Streams = streams.clone().into_iter().filter(|(_, it)| !it.is_in_class()).collect();
        if self.rng.one_in(4) {
            self.until_served(|sim| sim.send_control_request(Op::DeleteBasin { basin: basin_name() }))?.ok();
            self.run_for(PURGE_US)?;
            self.create_basin()?;
            streams.clear();
        }
        self.change_streams(&mut streams)?;
        let later_basin = std::mem::replace(&mut self.basin, copied_basin);
        self.rewind_name_shard(copy);

        let mut hidden = Streams::new();
        for (name, stream) in streams.into_iter().filter(|(_, stream)| stream.is_in_class()) {
            let has_rival = later_basin != copied_basin || named.contains_key(&name);
            if has_rival { &mut hidden } else { &mut named }.insert(name, stream);
        }
        if self.rng.one_in(2) {
            self.sweep()?;
        }
        for name in NAMES {
            self.verify_name(name, named.get(&name))?;
        }
        // The class shards have dropped a basin that was recreated, so they refuse new streams in the copy's.
        if later_basin == copied_basin {
            hidden.iter().try_for_each(|(name, stream)| self.verify_recreation(*name, stream.class))?;
        }
        self.sweep()?;
        self.open_all()?;
        self.verify_lost_found(later_basin, &hidden)
    }

    /// Deletes and creates random streams, and waits until their changes are in the tier.
    fn change_streams(&mut self, streams: &mut Streams) -> Result<(), ScenarioViolation> {
        for name in NAMES {
            if streams.contains_key(&name) && !self.rng.one_in(4) {
                streams.remove(&name);
                self.delete(name)?;
            }
            if !streams.contains_key(&name) && !self.rng.one_in(5) {
                let class = self.rng.pick(&CLASSES);
                for records_count in 1..=self.rng.between(1, 3) {
                    let result = self.perform(name, ClientOpKind::Append(Some(class)))?;
                    let Ok(Reply::Appended(appended)) = result else { return Err(unexpected(name, &result)) };
                    streams.insert(name, KnownStream { class, id: appended.stream, records_count });
                }
            }
        }
        self.run_for(FLUSH_US)
    }

    fn verify_name(&mut self, name: usize, expected: Option<&KnownStream>) -> Result<(), ScenarioViolation> {
        let result = self.perform(name, ClientOpKind::Read(ReadStart::SeqNum(0)))?;
        match (&result, expected) {
            (Ok(reply), Some(stream)) if stream.is_in(reply) => Ok(()),
            (Err(Failure::Rejected(Rejected::StreamNotFound(..))), None) => Ok(()),
            (Ok(_) | Err(_), _) => Err(violation!("after a rewind, s{name} must be {expected:?}, but is {result:?}")),
        }
    }

    fn verify_recreation(&mut self, name: usize, class: MeteredClass) -> Result<(), ScenarioViolation> {
        self.delete(name)?;
        let created = self.perform(name, ClientOpKind::Create(class))?;
        let tail = self.perform(name, ClientOpKind::Tail)?;
        match (&created, &tail) {
            (Ok(Reply::Stream(_, Provision::Created)), Ok(Reply::Tail(tail))) if tail.seq_num == 0 => Ok(()),
            (Ok(_) | Err(_), _) => {
                Err(violation!("s{name} was deleted, but its creation returns {created:?}, and its tail is {tail:?}"))
            }
        }
    }

    fn verify_lost_found(&mut self, basin: BasinId, hidden: &Streams) -> Result<(), ScenarioViolation> {
        let mut targets = self.list_lost_found()?;
        for (name, stream) in hidden {
            let wanted = self.target(*name).stream;
            let is_wanted = |former: FormerName| former.basin_id == basin && former.stream == wanted;
            let position = targets.iter().position(|it| FormerName::parse(&it.stream).is_some_and(is_wanted));
            let position = position.ok_or_else(|| violation!("after a rewind, s{name} is hidden: {stream:?}"))?;
            let target = targets.swap_remove(position);
            let limits = ReadLimits { batches: 16, ..ReadLimits::default() };
            let read = Read { is_continuation: false, ..Read::continuation(target.clone(), 0, limits) };
            let result = self.request(&Op::Read(read))?;
            if !stream.is_in(&result) {
                return Err(violation!("{} must be {stream:?}, but is {result:?}", target.stream));
            }
            self.request(&Op::DeleteStream { target })?;
        }
        self.run_for(PURGE_US)?;
        match self.list_lost_found()?.first() {
            Some(target) => Err(violation!("{} is in the lost-and-found basin without a reason", target.stream)),
            None => Ok(()),
        }
    }

    fn list_lost_found(&mut self) -> Result<Vec<Target>, ScenarioViolation> {
        let basin = lost_found::basin();
        let mut targets = Vec::new();
        for group in self.class_groups() {
            let all = NamePrefix::empty;
            let list = Op::ListGroupStreams { group, basin_id: basin.id, prefix: all(), start_after: all(), limit: 99 };
            let reply = self.request(&list)?;
            let Reply::GroupStreams(rows, _) = reply else { return Err(violation!("a listing returns {reply:?}")) };
            for (row, _) in rows {
                let group = lost_found::group_of(&row.name).ok_or_else(|| violation!("{} has no class", row.name))?;
                targets.push(Target { group, basin_id: basin.id, stream: row.name, ..self.target(0) });
            }
        }
        Ok(targets)
    }

    fn sweep(&mut self) -> Result<(), ScenarioViolation> {
        for class in self.class_groups() {
            let mut sweep = ClaimSweep::new(class, self.routes.clone());
            while let Some(op) = sweep.next_op() {
                sweep.on_reply(self.request(&op)?);
            }
        }
        Ok(())
    }

    fn delete(&mut self, name: usize) -> Result<(), ScenarioViolation> {
        match self.perform(name, ClientOpKind::Delete)? {
            Ok(_) | Err(Failure::Rejected(Rejected::StreamNotFound(..))) => self.run_for(PURGE_US),
            result @ Err(_) => Err(unexpected(name, &result)),
        }
    }

    fn class_groups(&self) -> Vec<GroupId> {
        self.routes.classes().iter().map(|(group, _)| *group).collect()
    }

    fn perform(&mut self, name: usize, kind: ClientOpKind) -> Result<Result<Reply, Failure>, ScenarioViolation> {
        self.until_served(|sim| {
            // A hint would lead to the stream without its claim.
            sim.clients[CLIENTS].hints.clear();
            sim.start_op(CLIENTS, name, kind);
        })
    }

    fn request(&mut self, op: &Op) -> Result<Reply, ScenarioViolation> {
        let result = self.until_served(|sim| sim.send_control_request(op.clone()))?;
        result.map_err(|failure| violation!("{op:?} fails: {failure}"))
    }

    /// Repeats a request while its shard is starting or rewinding.
    fn until_served(&mut self, send: impl Fn(&mut Self)) -> Result<Result<Reply, Failure>, ScenarioViolation> {
        for _ in 0..ATTEMPTS_MAX {
            send(self);
            match self.await_reply()? {
                Err(Failure::Unavailable(_)) => self.run_for(RETRY_US)?,
                result @ (Ok(_) | Err(_)) => return Ok(result),
            }
        }
        Err(violation!("a shard stays unavailable although no fault is active"))
    }
}

impl KnownStream {
    fn is_in_class(&self) -> bool {
        self.class != MeteredClass::Native
    }

    /// Returns true if `reply` is a read of this stream with all of its records.
    fn is_in(&self, reply: &Reply) -> bool {
        matches!(reply, Reply::Read(read) if read.stream == self.id && read.next_seq_num >= self.records_count)
    }
}

fn unexpected(name: usize, result: &Result<Reply, Failure>) -> ScenarioViolation {
    violation!("unexpected reply for s{name} after faults ended: {result:?}")
}

const NAMES: Range<usize> = 100..112;
/// Longer than the time until a deleted name is free.
const PURGE_US: u64 = 5_000_000;
/// Longer than the time until a change is in a catalog.
const FLUSH_US: u64 = 30_000_000;
const RETRY_US: u64 = 2_000;
const ATTEMPTS_MAX: u32 = 10_000;
