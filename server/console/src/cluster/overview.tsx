// The start page: health, the consumers that need attention, and charts of the last hour.

import { useMemo } from "preact/hooks";
import { send } from "../api/http";
import { usePermissions } from "../api/identity";
import { MISSING, formatBytes, formatCompact, formatCount, formatMicroseconds, formatNumber } from "../lib/format";
import { useLoad } from "../lib/load";
import { streamLink } from "../lib/router";
import { millrace } from "../lib/shell";
import { CREATE_BASIN_COMMAND, CreateBasin } from "../streams/basins";
import { UnhealthyConsumers } from "../subscriptions/unhealthy";
import { Await, Notice, Snippet } from "../ui/feedback";
import { Card, Page, Stat } from "../ui/layout";
import { REFRESH_MS } from "../ui/listing";
import { Chart } from "./chart";
import { PERCENTILES, onGrid, useHistory, type History, type Point } from "./history";
import { LatencySummary } from "./latency";
import { StageCharts, hasStages } from "./stages";
import { Conditions, HealthStat, useClusterStatus, type ClusterStatus } from "./status";

const formatByteRate = (bytes: number) => `${formatBytes(bytes)}/s`;
const formatRate = (rate: number) => `${formatCompact(rate)}/s`;

export function OverviewPage() {
  const status = useClusterStatus();
  const history = useHistory();
  return (
    <Page title="Overview" description="Health, and the traffic of all nodes over the last hour.">
      <GettingStarted />
      <Await loaded={status}>{(status) => <Summary status={status} latest={history.data?.points.at(-1)} />}</Await>
      {status.data && <UnhealthyConsumers />}
      {(history.data || status.data) && <Await loaded={history}>{(history) => <Charts history={history} />}</Await>}
      {status.data && history.data && hasStages(history.data) && (
        <StageCharts status={status.data} history={history.data} />
      )}
    </Page>
  );
}

/** The first steps, for a server without basins. */
function GettingStarted() {
  const can = usePermissions();
  const load = (signal: AbortSignal) => send<{ basins: unknown[] }>({ path: ["basins"], query: { limit: 1 } }, signal);
  if (useLoad(can("list-basins") && can("create-basin") && load, [], REFRESH_MS).data?.basins.length !== 0) return null;
  const append = `echo hello | ${millrace("append", "my-first-basin/greetings")}`;
  return (
    <Card title="Append your first record" note={<CreateBasin />}>
      <div class="stack padded">
        <p>
          A stream is an ordered, append-only sequence of records, and a basin is a namespace for streams. Open the{" "}
          <a href={streamLink("my-first-basin", "greetings")}>live tail of an example stream</a>, and then run these
          commands:
        </p>
        <Snippet text={`${CREATE_BASIN_COMMAND}\n${append}`} />
      </div>
    </Card>
  );
}

function Summary({ status, latest }: { status: ClusterStatus; latest?: Point }) {
  const latency = latest?.append_latency;
  const bound = latest?.is_partial ? "≥ " : "";
  return (
    <>
      <Conditions status={status} />
      <LatencySummary status={status} />
      <div class="stats">
        <HealthStat status={status} />
        <Stat label="Appends" note={latest && `${bound}${formatNumber(latest.append_records_per_sec)} records/s`}>
          {latest ? bound + formatByteRate(latest.append_bytes_per_sec) : MISSING}
        </Stat>
        <Stat
          label="Append latency, p99"
          note={latency ? `Median ${formatMicroseconds(latency.p50_us)}` : "No recent appends"}
        >
          {latency ? formatMicroseconds(latency.p99_us) : MISSING}
        </Stat>
        <Stat label="Reads" note="All protocols">
          {latest ? bound + formatByteRate(latest.read_bytes_per_sec) : MISSING}
        </Stat>
      </div>
    </>
  );
}

function Charts({ history }: { history: History }) {
  const { times, points } = useMemo(() => onGrid(history), [history]);
  const series = (label: string, value: (point: Point) => number | undefined) => ({
    label,
    values: points.map((point) => (point && !point.is_partial ? value(point) : null) ?? null),
  });
  const latencies = (field: "append_latency" | "read_latency") =>
    Object.entries(PERCENTILES).map(([label, name]) => series(label, (point) => point[field]?.[name]));
  const hasGaps = history.points.some((point) => point.is_partial);
  const placeholder = (text: string) => (hasGaps ? "No complete data." : text);
  const rates = { times, format: formatRate, placeholder: placeholder("The first values appear within 20 seconds.") };
  const durations = { times, format: formatMicroseconds };
  const bytes = [series("Appends", (p) => p.append_bytes_per_sec), series("Reads", (p) => p.read_bytes_per_sec)];
  const counts = [
    series("Appended records", (point) => point.append_records_per_sec),
    series("Requests", (point) => point.requests_per_sec),
    series("Server errors", (point) => point.errors_per_sec),
  ];
  const missingCount = history.missing_nodes.length;
  return (
    <>
      {(hasGaps || missingCount > 0) && (
        <Notice tone="info">
          {missingCount > 0 && `${formatCount(missingCount, "node")} did not report. `}
          The charts have a gap where the values of a node are missing, because it is unreachable or has restarted.
        </Notice>
      )}
      <div class="charts">
        <Chart title="Throughput" {...rates} format={formatByteRate} isBytes series={bytes} />
        <Chart title="Records and requests" {...rates} series={counts} />
        <Chart
          title="Append latency"
          {...durations}
          series={latencies("append_latency")}
          placeholder={placeholder("No appends yet.")}
        />
        <Chart
          title="Read latency"
          {...durations}
          series={latencies("read_latency")}
          placeholder={placeholder("No unary reads yet.")}
        />
      </div>
    </>
  );
}
