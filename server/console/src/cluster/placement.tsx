// The placement of the replicas: where they are, which are missing, and which are moving.

import { MISSING, formatBytes, formatCount, formatNumber } from "../lib/format";
import { Notice } from "../ui/feedback";
import { Age, Badge, Card, Meter, Stat } from "../ui/layout";
import { LongTable, type Column } from "../ui/table";
import { groupColumns } from "./groups";
import { HealthStat, nodeName } from "./status";
import type { ClusterStatus, ReplicaMove, ReplicaPlacement } from "./status";
import { Zones } from "./zones";

const ROWS_MAX = 10;

export function Placement({ status, placement }: { status: ClusterStatus; placement: ReplicaPlacement }) {
  const { under_replicated, without_quorum, moves, queued_count, waiting } = placement;
  // The groups without a quorum come first.
  const affected = [...new Set([...without_quorum, ...under_replicated])].map((group) => status.groups[group]!);
  return (
    <>
      <div class="stats">
        <HealthStat status={status} />
        <Stat label="Raft groups" note={`Replication factor ${placement.replication_factor}`}>
          {formatNumber(status.groups_count)}
        </Stat>
        <Stat label="Under-replicated" note={`${formatCount(without_quorum.length, "Raft group")} without a quorum`}>
          {formatNumber(under_replicated.length)}
        </Stat>
        <Stat label="Moves" note={`${formatNumber(queued_count)} queued`}>
          {formatNumber(moves.length)}
        </Stat>
      </div>
      {waiting && <Notice tone="info">Waiting: {waiting}.</Notice>}
      <Zones status={status} moves={moves} />
      {moves.length > 0 && (
        <Card title="Moves" note={`Up to ${formatBytes(placement.move_bytes_per_sec)}/s into each node`}>
          <LongTable columns={moveColumns(status)} rows={moves} limit={ROWS_MAX} />
        </Card>
      )}
      {affected.length > 0 && (
        <Card title="Under-replicated Raft groups" note="A Raft group serves while most of its replicas are up">
          <LongTable columns={groupColumns(status)} rows={affected} limit={ROWS_MAX} />
        </Card>
      )}
    </>
  );
}

function moveColumns(status: ClusterStatus): Column<ReplicaMove>[] {
  const names = (ids: string[]) => ids.map((id) => nodeName(status, id)).join(", ") || MISSING;
  return [
    { title: "Raft group", cell: ({ group }) => group },
    {
      title: "Reason",
      cell: ({ reason }) => (
        <Badge tone={reason === "repair" ? "warning" : "info"}>{reason.replaceAll("_", " ")}</Badge>
      ),
    },
    { title: "From", cell: ({ from }) => names(from) },
    { title: "To", cell: ({ to }) => names(to) },
    { title: "Progress", cell: (move) => <Progress {...move} /> },
    { title: "Started", cell: (move) => <Age at={move.started_at_ms} /> },
  ];
}

function Progress({ phase, copied_bytes: copied, total_bytes: total }: ReplicaMove) {
  if (copied === null || total === null) return <span class="muted">{phase}</span>;
  return (
    <div class="row nowrap">
      <Meter share={copied / total} />
      {formatBytes(copied)} of {formatBytes(total)}
    </div>
  );
}
