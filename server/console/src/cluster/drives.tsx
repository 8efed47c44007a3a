// The drives of all nodes, with their state, space and sync latency.

import { MISSING, formatBytes, formatMicroseconds, formatNumber } from "../lib/format";
import { Badge, Card, Meter, Name } from "../ui/layout";
import { LongTable, type Column } from "../ui/table";
import type { ClusterStatus, DiskUsage, NodeDrive } from "./status";

type Row = NodeDrive & { node: string };

const STATE_LABELS = { online: "Online", failed: "Failed", missing: "Missing" };

const COLUMNS: Column<Row>[] = [
  { title: "Node", cell: ({ node }) => <Name name={node} /> },
  { title: "Drive", cell: ({ id, path }) => [<Name name={path} />, <small class="mono">{id}</small>] },
  {
    title: "State",
    cell: ({ state, reason }) => [
      <Badge tone={state === "online" ? "good" : "bad"}>{STATE_LABELS[state]}</Badge>,
      reason && <small>{reason}</small>,
    ],
  },
  { title: "Shards", kind: "number", cell: (drive) => formatNumber(drive.shards_count) },
  { title: "Log", cell: ({ state, disk }) => (state === "online" ? <Disk {...disk} /> : MISSING) },
  {
    title: "Sync latency",
    kind: "number",
    cell: ({ sync_latency_us: us }) => (us === null ? MISSING : formatMicroseconds(us)),
  },
];

/** Lists the drives that need attention first. */
export function Drives({ status }: { status: ClusterStatus }) {
  const rows = status.nodes.flatMap(({ id, address, drives }) =>
    (drives ?? []).map((drive) => ({ ...drive, node: address ?? id })),
  );
  const isWell = ({ state, disk }: Row) => Number(state === "online" && !problemOf(disk));
  const isPartial = status.nodes.some((node) => !node.drives);
  return (
    <Card title="Drives" note={isPartial && "Only of the nodes that reported them"}>
      <LongTable columns={COLUMNS} rows={rows.toSorted((a, b) => isWell(a) - isWell(b))} limit={50} />
    </Card>
  );
}

export function Disk(disk: DiskUsage) {
  const { used_bytes, live_bytes, capacity_bytes } = disk;
  const problem = problemOf(disk);
  return (
    <>
      <div class="row">
        <Meter share={used_bytes / Math.max(1, capacity_bytes)} tone={problem ? "bad" : undefined} />
        {problem && <Badge tone="bad">{problem}</Badge>}
      </div>
      <small class="nowrap">
        {formatBytes(used_bytes)} of {formatBytes(capacity_bytes)}
      </small>
      <small class="nowrap">{formatBytes(live_bytes)} live</small>
    </>
  );
}

function problemOf({ is_stalled, is_full, is_slow }: DiskUsage) {
  return is_stalled ? "Stalled" : is_full ? "Full" : is_slow && "Slow";
}
