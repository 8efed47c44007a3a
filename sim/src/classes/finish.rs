//! Setup and final checks of the storage-class simulation: creates the basin, and reads everything back after faults
//! end.

use engine::event::{Op, ReadStart, Reply};
use model::config::{BasinConfig, MeteredClass};
use model::{Failure, Rejected};

use super::clients::{Kind, NAMES_COUNT, basin_name};
use super::{Broken, CALM_US, CLIENTS, Classes, NAMES};

impl Classes {
    pub(super) fn make_basin(&mut self) -> Result<(), Broken> {
        self.ask(Op::CreateBasin { basin: basin_name(), config: BasinConfig::default(), request_key: None });
        match self.await_answer()? {
            Ok(Reply::Basin(info, _)) => self.basin = info.id,
            answer @ (Ok(_) | Err(_)) => return Err(format!("unexpected reply to CreateBasin: {answer:?}")),
        }
        Ok(())
    }

    /// Verifies that all records can be recovered from the journals and the tier, and that each stream has one claim.
    pub(super) fn prove_names(&mut self) -> Result<(), Broken> {
        // Reopening also invalidates all outstanding create tokens.
        self.open_all()?;
        let (mut names_count, mut claims_count) = (0, 0);
        for name in 0..NAMES_COUNT {
            if let Some(class) = self.read_all(name)? {
                names_count += 1;
                claims_count += u64::from(class != MeteredClass::Native);
            }
        }
        self.names.prove()?;
        self.go_on(CALM_US)?;
        let rows = self.rows()?;
        if rows != (names_count, claims_count) {
            return Err(format!("expected {names_count} streams, {claims_count} of them in classes, but the shards have {rows:?}"));
        }
        Ok(())
    }

    /// Deletes the basin while clients keep using it, and verifies that nothing remains.
    pub(super) fn prove_deletion(&mut self) -> Result<(), Broken> {
        self.ask(Op::DeleteBasin { basin: basin_name() });
        self.await_answer()?.map_err(|failure| format!("failed to delete the basin: {failure}"))?;
        self.storm(10_000_000)?;
        match self.rows()? {
            (0, 0) => self.make_basin(),
            rows => Err(format!("a deleted basin left {rows:?} streams behind")),
        }
    }

    /// Reads a stream to its end. Returns its class, or `None` if it does not exist.
    fn read_all(&mut self, name: usize) -> Result<Option<MeteredClass>, Broken> {
        let mut kind = Kind::Read(ReadStart::SeqNum(0));
        loop {
            self.wish(CLIENTS, name, kind);
            kind = match self.await_answer()? {
                Ok(Reply::Read(read)) if read.next_seq_num < read.tail.seq_num => {
                    Kind::Read(ReadStart::SeqNum(read.next_seq_num))
                }
                Ok(Reply::Read(_)) => Kind::Config,
                Ok(Reply::StreamConfig(config)) => {
                    return Ok(Some(MeteredClass::named(config.storage_class.as_deref().unwrap_or_default())));
                }
                Err(Failure::Rejected(Rejected::StreamNotFound(..))) => return Ok(None),
                answer @ (Ok(_) | Err(_)) => return Err(format!("unexpected reply for s{name} after faults ended: {answer:?}")),
            };
        }
    }

    /// Returns the number of streams in the name shard, including claims, and the number in all class shards.
    fn rows(&self) -> Result<(u64, u64), Broken> {
        let rows = |group| self.shard_of(group).map(|shard| shard.stats().streams_count);
        let of_classes = self.routes.classes().iter().map(|(group, _)| rows(*group)).sum::<Result<_, _>>()?;
        Ok((rows(NAMES.group)?, of_classes))
    }

    fn await_answer(&mut self) -> Result<Result<Reply, Failure>, Broken> {
        let until_us = self.now_us + CALM_US;
        while self.now_us < until_us {
            self.go_on(1_000)?;
            if let Some(answer) = self.clients[CLIENTS].answer.take() {
                return Ok(answer);
            }
        }
        Err("a request got no reply although no fault is active".to_owned())
    }
}
