// The overview's list of the named consumers that need attention.

import { send } from "../api/http";
import { usePermissions } from "../api/identity";
import { formatCount, formatDuration, formatNumber, type U64 } from "../lib/format";
import { useLoad } from "../lib/load";
import { Notice } from "../ui/feedback";
import { Badge, Card, Name } from "../ui/layout";
import { LongTable, type Column } from "../ui/table";
import { consumerLink } from "./consumers";

interface UnhealthyConsumer {
  basin: string;
  name: string;
  failing_streams: U64;
  member_count: number;
  records_behind: U64;
  oldest_age_secs: number;
}

interface Report {
  consumers: UnhealthyConsumer[];
  partial: boolean;
}

const REFRESH_MS = 10_000;
const SHOWN_ROWS = 5;

/** Shows nothing while all consumers are healthy. */
export function UnhealthyConsumers() {
  const can = usePermissions();
  const load = (signal: AbortSignal) => send<Report>({ path: ["admin", "unhealthy-consumers"] }, signal);
  const { data, error } = useLoad(load, [], REFRESH_MS);
  if (error) return <Notice tone="info">The state of the named consumers is unknown. {error.message}</Notice>;
  if (!data || data.consumers.length === 0) return null;

  const linkTo = ({ basin, name }: UnhealthyConsumer) => {
    const canView = ["consume", "manage-consumers"].some((operation) => can(operation, { basin, consumer: name }));
    return canView ? consumerLink(basin, name) : undefined;
  };
  const columns: Column<UnhealthyConsumer>[] = [
    { title: "Consumer", cell: (row) => <Name name={row.name} href={linkTo(row)} /> },
    { title: "Basin", cell: (row) => <Name name={row.basin} /> },
    { title: "Problem", cell: (row) => <Badge tone="warning">{problemsOf(row)}</Badge> },
    { title: "Records behind", kind: "number", cell: (row) => formatNumber(row.records_behind) },
    { title: "Oldest record", kind: "number", cell: (row) => formatDuration(row.oldest_age_secs) },
  ];
  return (
    <Card title="Consumers that need attention" note={data.partial && "Some streams have not been counted"}>
      <LongTable
        limit={SHOWN_ROWS}
        columns={columns}
        rows={data.consumers}
        rowKey={(row) => `${row.basin}/${row.name}`}
      />
    </Card>
  );
}

function problemsOf({ failing_streams, member_count }: UnhealthyConsumer): string {
  if (failing_streams === 0) return "No members";
  return formatCount(failing_streams, "failing stream") + (member_count === 0 ? ", no members" : "");
}
