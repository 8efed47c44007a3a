// The table of Raft groups.

import { MISSING, formatBytes, formatMicroseconds, formatNumber } from "../lib/format";
import { useParameter } from "../lib/router";
import { Badge } from "../ui/layout";
import { SearchBox } from "../ui/listing";
import { LongTable, type Column } from "../ui/table";
import { nodeName, type ClusterStatus, type RaftGroup } from "./status";

export function Groups({ status }: { status: ClusterStatus }) {
  const search = useParameter("search");
  const nodes = new Set(status.nodes.filter(({ address }) => address?.includes(search)).map(({ id }) => id));
  const matches = ({ group, replicas }: RaftGroup) =>
    /^\d+$/.test(search) ? group === Number(search) : replicas.some(({ node }) => nodes.has(node));
  const activity = ({ transferring_to, snapshot_receivers }: RaftGroup) => [
    ...(transferring_to ? [`Transferring leadership to ${nodeName(status, transferring_to)}`] : []),
    ...(snapshot_receivers ?? []).map((id) => `Sending a snapshot to ${nodeName(status, id)}`),
  ];
  const columns: Column<RaftGroup>[] = [
    ...groupColumns(status),
    { title: "Size", kind: "number", cell: ({ bytes }) => (bytes === null ? MISSING : formatBytes(bytes)) },
    { title: "Term", kind: "number", cell: (group) => formatNumber(group.term) },
    { title: "Lag in entries", kind: "number", cell: (group) => formatNumber(group.lag_entries) },
    { title: "Lag in time", kind: "number", cell: ({ lag_ms }) => (lag_ms === null ? MISSING : formatLag(lag_ms)) },
    { title: "Activity", cell: (group) => activity(group).join("; ") || MISSING },
  ];
  return (
    <div class="card">
      <div class="toolbar">
        <SearchBox parameter="search" label="Raft group or node" />
        <span class="muted">Each stream belongs to one Raft group. Raft group 0 holds the basins and tokens.</span>
      </div>
      <LongTable columns={columns} rows={search ? status.groups.filter(matches) : status.groups} limit={200} />
    </div>
  );
}

/** The columns that show where a group is. */
export function groupColumns(status: ClusterStatus): Column<RaftGroup>[] {
  const replica = ({ node, is_voter, is_in_sync }: RaftGroup["replicas"][number]) => (
    <Badge tone={is_in_sync ? undefined : is_voter ? "bad" : "info"}>
      {nodeName(status, node)}
      {!is_in_sync && (is_voter ? " (not in sync)" : " (learner)")}
    </Badge>
  );
  return [
    { title: "Raft group", cell: ({ group }) => group },
    { title: "Leader", cell: ({ leader }) => (leader ? nodeName(status, leader) : <Badge tone="bad">None</Badge>) },
    { title: "Replicas", cell: ({ replicas }) => <div class="chips">{replicas.map(replica)}</div> },
    { title: "In sync", kind: "number", cell: (group) => formatNumber(group.in_sync_replicas) },
  ];
}

export function formatLag(ms: number): string {
  return ms === 0 ? "0 ms" : formatMicroseconds(ms * 1000);
}
