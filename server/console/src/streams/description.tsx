// The storage tab of a stream: its replicas, its retention, and which records are on disk and in the tier.

import { send } from "../api/http";
import { usePermissions } from "../api/identity";
import type { Position } from "../api/records";
import { formatBytes, formatNumber, formatPeriod, printable, type U64 } from "../lib/format";
import { useLoad } from "../lib/load";
import { Await, NotPermitted } from "../ui/feedback";
import { Age, Badge, Card, Facts, Name, Stat } from "../ui/layout";
import { REFRESH_MS } from "../ui/listing";
import { Table, type Column } from "../ui/table";

/** Sequence numbers from `start` up to, but not including, `end`. */
interface Range {
  start: U64;
  end: U64;
}

interface Replica {
  node: string;
  role: string;
  reachable: boolean;
  lag_entries: U64 | null;
}

interface StreamDescription {
  created_at: string;
  storage_class: string;
  encrypted: boolean;
  retention: { age_secs: U64 | null; bytes: U64 | null; compacted: boolean };
  first_seq_num: U64;
  tail: Position;
  stored_bytes: U64;
  group: number;
  replicas: Replica[];
  on_disk: Range[];
  in_tier: Range[];
  compacted: Range | null;
}

const REPLICA_COLUMNS: Column<Replica>[] = [
  { title: "Node", cell: ({ node }) => <Name name={node} /> },
  { title: "Role", cell: ({ role }) => <Badge tone={role === "leader" ? "info" : undefined}>{role}</Badge> },
  {
    title: "State",
    cell: ({ reachable }) => (reachable ? <Badge tone="good">Reachable</Badge> : <Badge tone="bad">Unreachable</Badge>),
  },
  { title: "Lag in entries", kind: "number", cell: (replica) => formatNumber(replica.lag_entries) },
];

/** Loads the description of a stream, unless the user lacks the operation `missing`. */
export function useDescription(basin: string, stream: string, intervalMs?: number) {
  const can = usePermissions();
  const missing = ["get-stream-config", "check-tail"].find((operation) => !can(operation, { basin, stream }));
  const request = { path: ["streams", stream, "description"], basin };
  const loaded = useLoad(!missing && ((signal) => send<StreamDescription>(request, signal)), [request], intervalMs);
  return { missing, loaded };
}

export function Description({ basin, stream }: { basin: string; stream: string }) {
  const { missing, loaded } = useDescription(basin, stream, REFRESH_MS);
  if (missing) return <NotPermitted operation={missing} />;
  return (
    <Await loaded={loaded}>
      {(description) => (
        <>
          <Summary {...description} />
          <Card title="Location of the records">
            <Locations {...description} />
          </Card>
          <Card title="Replicas" note={`Raft group ${description.group}`}>
            <Table columns={REPLICA_COLUMNS} rows={description.replicas} />
          </Card>
        </>
      )}
    </Await>
  );
}

function Summary({ first_seq_num, tail, stored_bytes, retention, ...description }: StreamDescription) {
  const limits = [
    retention.bytes !== null && `At most ${formatBytes(retention.bytes)}`,
    retention.compacted && "Compacted",
  ];
  return (
    <div class="stats">
      <Stat label="Tail" note={`The stream starts at ${formatNumber(first_seq_num)}`}>
        {formatNumber(tail.seq_num)}
      </Stat>
      <Stat label="Stored" note={description.encrypted ? "Encrypted" : "Not encrypted"}>
        {formatBytes(stored_bytes)}
      </Stat>
      <Stat label="Retention" note={limits.filter(Boolean).join(" · ") || "No size limit"}>
        {retention.age_secs === null ? "Forever" : formatPeriod(retention.age_secs)}
      </Stat>
      <Stat label="Storage class" note={["Created ", <Age at={description.created_at} />]}>
        {printable(description.storage_class)}
      </Stat>
    </div>
  );
}

function Locations({ first_seq_num, tail, on_disk, in_tier, compacted }: StreamDescription) {
  const first = BigInt(first_seq_num);
  const percent = (from: U64 | bigint, to: U64) =>
    `${(100 * Number(BigInt(to) - BigInt(from))) / Number(BigInt(tail.seq_num) - first)}%`;
  const text = ({ start, end }: Range) => `${formatNumber(start)} to ${formatNumber(BigInt(end) - 1n)}`;
  const bar = (ranges: Range[]) => (
    <div class="ranges">
      <div aria-hidden="true">
        {ranges.map(({ start, end }) => (
          <span style={{ left: percent(first, start), width: percent(start, end) }} />
        ))}
      </div>
      <span>{ranges.map(text).join(" and ") || "None"}</span>
    </div>
  );
  const rows = {
    "On the leader’s disk": on_disk,
    "In the tier": in_tier,
    ...(compacted && { Compacted: [compacted] }),
  };
  return <Facts facts={Object.entries(rows).map(([name, ranges]) => [name, bar(ranges)])} />;
}
