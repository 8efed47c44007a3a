//! Runs the [workload of keys and epochs](crate::keyed) in the restore scenario, one request at a time.

use engine::event::Op;

use super::{GROUPS, RestoreScenario};
use crate::keyed::{ACT_US, Action, DRAIN_US_MAX};
use crate::violation::{ScenarioViolation, violation};

impl RestoreScenario {
    /// Lets several clients act, if the run has the workload.
    pub(super) fn act_keyed(&mut self) -> Result<(), ScenarioViolation> {
        let Some(workload) = &mut self.keyed else { return Ok(()) };
        for _ in 0..ACTIONS_COUNT {
            match workload.act(self.node.now_us) {
                Some(Action::Send(requests)) => {
                    for (id, op) in requests {
                        let group = op.group().expect("the request addresses a stream");
                        let reply = self.node.request(op)?;
                        workload.on_reply(self.node.now_us, id, group, reply)?;
                    }
                }
                Some(Action::EndSession(session)) => drop(self.node.send(Op::EndSession(session))?),
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn rewind_keyed(&mut self) -> Result<(), ScenarioViolation> {
        let Some(workload) = &mut self.keyed else { return Ok(()) };
        GROUPS.into_iter().try_for_each(|group| workload.rewind(self.node.now_us, group))
    }

    /// Reads the streams to their ends, and checks their histories.
    pub(super) fn finish_keyed(&mut self) -> Result<(), ScenarioViolation> {
        let until_us = self.node.now_us + DRAIN_US_MAX;
        while self.keyed.as_mut().is_some_and(|workload| !workload.drain(self.node.now_us)) {
            if self.node.now_us > until_us {
                return Err(violation!("the streams with keys cannot be read"));
            }
            self.act_keyed()?;
            self.node.run_for(ACT_US)?;
        }
        if let Some(workload) = self.keyed.take() {
            self.counts.keyed = workload.finish()?;
        }
        Ok(())
    }
}

const ACTIONS_COUNT: usize = 8;
