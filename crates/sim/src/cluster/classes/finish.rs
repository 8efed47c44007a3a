//! Setup and final checks of the storage-class simulation: creates the basin, and reads everything back after faults
//! end.

use engine::event::{Op, ReadStart, Reply};
use model::config::{BasinConfig, MeteredClass};
use model::{Failure, Holder, Rejected};

use super::clients::{ClientOpKind, NAMES_COUNT, basin_name};
use super::{CLIENTS, ClassSim, NAME_SHARD, QUIESCE_US};
use crate::violation::{ScenarioViolation, violation};

impl ClassSim {
    pub(super) fn create_basin(&mut self) -> Result<(), ScenarioViolation> {
        self.send_control_request(Op::CreateBasin {
            basin: basin_name(),
            config: BasinConfig::default(),
            request_key: None,
            holder: Holder::ANONYMOUS,
        });
        match self.await_reply()? {
            Ok(Reply::Basin(info, _)) => self.basin = info.id,
            result @ (Ok(_) | Err(_)) => return Err(violation!("unexpected reply to CreateBasin: {result:?}")),
        }
        Ok(())
    }

    /// Verifies that all records can be recovered from the journals and the tier, and that each stream has one claim.
    pub(super) fn verify_names(&mut self) -> Result<(), ScenarioViolation> {
        // Reopening also invalidates all outstanding create tokens.
        self.open_all()?;
        let mut names_count = 0;
        let mut claims_count = 0;
        for name in 0..NAMES_COUNT {
            if let Some(class) = self.read_all(name)? {
                names_count += 1;
                claims_count += u64::from(class != MeteredClass::Native);
            }
        }
        self.names.verify()?;
        self.run_for(QUIESCE_US)?;
        let rows = self.rows()?;
        if rows != (names_count, claims_count) {
            return Err(violation!(
                "expected {names_count} streams, {claims_count} of them in classes, but the shards have {rows:?}"
            ));
        }
        Ok(())
    }

    /// Deletes the basin while clients keep using it, and verifies that nothing remains.
    pub(super) fn verify_deletion(&mut self) -> Result<(), ScenarioViolation> {
        self.restore_checks.is_basin_deleted = true;
        self.send_control_request(Op::DeleteBasin { basin: basin_name() });
        self.await_reply()?.map_err(|failure| violation!("failed to delete the basin: {failure}"))?;
        self.run_with_faults(10_000_000)?;
        match self.rows()? {
            (0, 0) => self.create_basin(),
            rows => Err(violation!("a deleted basin left {rows:?} streams behind")),
        }
    }

    /// Reads a stream to its end. Returns its class, or `None` if it does not exist.
    fn read_all(&mut self, name: usize) -> Result<Option<MeteredClass>, ScenarioViolation> {
        let mut kind = ClientOpKind::Read(ReadStart::SeqNum(0));
        loop {
            self.start_op(CLIENTS, name, kind);
            kind = match self.await_reply()? {
                Ok(Reply::Read(read)) if read.next_seq_num < read.tail.seq_num => {
                    ClientOpKind::Read(ReadStart::SeqNum(read.next_seq_num))
                }
                Ok(Reply::Read(_)) => ClientOpKind::Config,
                Ok(Reply::StreamConfig(config)) => {
                    return Ok(Some(MeteredClass::from_name(config.storage_class.as_deref().unwrap_or_default())));
                }
                Err(Failure::Rejected(Rejected::StreamNotFound(..))) => return Ok(None),
                result @ (Ok(_) | Err(_)) => {
                    return Err(violation!("unexpected reply for s{name} after faults ended: {result:?}"));
                }
            };
        }
    }

    /// Returns the number of streams in the name shard, including claims, and the number in all class shards.
    fn rows(&self) -> Result<(u64, u64), ScenarioViolation> {
        let rows = |group| self.shard_of(group).map(|shard| shard.stats().streams_count);
        let class_rows = self.routes.classes().iter().map(|(group, _)| rows(*group)).sum::<Result<_, _>>()?;
        Ok((rows(NAME_SHARD.group)?, class_rows))
    }

    pub(super) fn await_reply(&mut self) -> Result<Result<Reply, Failure>, ScenarioViolation> {
        let until_us = self.now_us + QUIESCE_US;
        while self.now_us < until_us {
            self.run_for(1_000)?;
            if let Some(result) = self.clients[CLIENTS].result.take() {
                return Ok(result);
            }
        }
        Err(violation!("a request got no reply although no fault is active"))
    }
}
