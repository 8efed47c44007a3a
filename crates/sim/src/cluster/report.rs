//! The report that accompanies a violation: the recent history of the cluster, and the state of each group and node.

use std::fmt::{self, Display, Write as _};

use engine::shard::Shard;
use model::GroupId;
use replication::control::{ReplicaState, ReplicaStatus};
use replication::membership::{Configuration, Member, Role};

use super::Cluster;
use super::node::{ClusterNode, zone_of};
use super::trace::write_line;

/// Displays a configuration as `index r revision [node ID # member ID, ..]`. Initial members show the member ID 0.
pub(super) struct Members<'a>(pub(super) &'a Configuration);

impl Display for Members<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Member { id, store, role }: &Member| {
            let role = if *role == Role::Voter { String::new() } else { format!(" {role:?}") };
            let epoch = if store.epoch == 0 { String::new() } else { format!(" epoch {}", store.epoch) };
            format!("{}#{}{role}{epoch}", store.node.0, id.added_at())
        };
        let members: Vec<_> = self.0.members.iter().map(describe).collect();
        write!(f, "{}r{} [{}]", self.0.index, self.0.revision, members.join(", "))
    }
}

impl Cluster {
    /// Records a fault, a command or a change of membership.
    pub(super) fn note(&mut self, node: usize, text: fmt::Arguments<'_>) {
        let now_us = self.now_us;
        let id = self.nodes[node].id().0;
        if let Some(trace) = &mut self.trace {
            write_line(trace, now_us, format_args!("n{node}"), &text);
        }
        if self.notes.len() == NOTES_MAX {
            self.notes.pop_front();
        }
        self.notes.push_back(format!("{}.{:06} node {node} (ID {id}) {text}", now_us / 1_000_000, now_us % 1_000_000));
    }

    /// Writes the report. The part that is written before a broken shard panics remains in `out`.
    pub(super) fn write_report(&self, out: &mut String) -> fmt::Result {
        writeln!(out, "recent events:")?;
        self.notes.iter().try_for_each(|note| writeln!(out, "  {note}"))?;
        writeln!(out, "groups, with configurations as `index r revision [node ID # member ID]`:")?;
        self.groups().try_for_each(|group| self.describe_group(group, out))?;
        let map = &self.oracle.map;
        writeln!(out, "{:?}, outage: {:?}", map.settings(), map.outage())?;
        (0..self.nodes.len()).try_for_each(|node| self.describe_node(node, out))
    }

    fn describe_group(&self, group: GroupId, out: &mut String) -> fmt::Result {
        let streams: Vec<_> = (0..self.streams.len()).filter(|it| self.target(*it).group == group).take(9).collect();
        let committed = Members(self.oracle.configuration(group));
        let leader = self.leader_of(group);
        writeln!(out, "  {group:?} with streams {streams:?}: {committed}, led by node {leader:?}")?;
        let Some(row) = self.oracle.map.group(group) else { return Ok(()) };
        let report = &row.report;
        let reported = Members(row.configuration());
        writeln!(out, "    reported by ID {} in term {}: {reported}", report.leader.0, report.term)?;
        if row.is_settled() { Ok(()) } else { writeln!(out, "    moving towards {:?}", row.assignment) }
    }

    fn describe_node(&self, node: usize, out: &mut String) -> fmt::Result {
        let ClusterNode { directory, process, is_powered, .. } = &self.nodes[node];
        let store = directory.store;
        let map = &self.oracle.map;
        let row = map.node(store.node).map(|row| (row.lifecycle, row.is_down())).ok_or_else(|| map.removal(store.node));
        let zone = zone_of(node);
        let is_stale = directory.is_stale();
        writeln!(out, "node {node} in zone {zone}: {store:?}, powered {is_powered}, stale {is_stale}, row {row:?}")?;
        if directory.drives.has_drives() {
            writeln!(
                out,
                "  epoch {}, offline {:?}, {:?}",
                directory.epoch,
                self.offline_drives(node),
                directory.drives
            )?;
        }
        let Some(process) = process else { return writeln!(out, "  not running") };
        let own = &process.worker.routing.map;
        writeln!(out, "  {own:?}, which is current: {}", own.digest() == map.digest())?;
        self.running_shards(node).try_for_each(|(shard, machine)| {
            writeln!(out, "  shard {shard}: {}", machine.debug_state())?;
            let status = machine.replicas(self.now(node));
            status.replicas.iter().try_for_each(|replica| describe_replica(machine, replica, out))
        })
    }
}

fn describe_replica(machine: &Shard, replica: &ReplicaStatus, out: &mut String) -> fmt::Result {
    let ReplicaState { group, id, epoch, phase, term, last_term, last_index, configuration } = &replica.state;
    let applied = machine.replica_reports().find(|it| it.group == *group).map_or(0, |it| it.applied_index);
    let in_sync = replica.in_sync.as_ref().map(|ids| ids.iter().map(|id| id.0).collect::<Vec<_>>());
    writeln!(
        out,
        "    {group:?} #{} of epoch {epoch}, {phase:?}, term {term}, applied {applied}, last {last_index} of term \
         {last_term}, has leader {}, in sync {in_sync:?}, {}",
        id.added_at(),
        replica.has_leader,
        Members(configuration)
    )
}

/// The number of notes that a report shows. A trace has all of them.
const NOTES_MAX: usize = 150;
