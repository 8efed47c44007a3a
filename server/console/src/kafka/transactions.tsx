// Kafka transactions that have not finished.

import { GitCommitHorizontal } from "lucide-preact";
import { usePermissions } from "../api/identity";
import { MISSING, formatAge, formatNumber, formatPeriod, formatTime, type U64 } from "../lib/format";
import { Empty, NotPermitted } from "../ui/feedback";
import { Badge, Name } from "../ui/layout";
import { Listing } from "../ui/listing";
import type { Column } from "../ui/table";
import { KafkaListPage, kafkaLink, useKafkaBasin, useKafkaList } from "./common";

interface Transaction {
  id: string;
  state: string;
  producer_id: U64;
  producer_epoch: number;
  started_at_ms: number | null;
  timeout_ms: number;
  partitions_count: number;
  topics: string[];
  groups: string[];
}

const LISTED_NAMES_MAX = 3;

export function TransactionsPage() {
  const basin = useKafkaBasin();
  const can = usePermissions();
  const canList = ["describe-transaction", "use-transaction"].some((operation) => can(operation, { basin }));
  const page = useKafkaList<Transaction>(canList ? basin : "", "transactions");
  const links = (kind: "topics" | "groups", names: string[]) => [
    names.slice(0, LISTED_NAMES_MAX).map((name) => (
      <div>
        <Name name={name} href={kafkaLink(basin, kind, name)} />
      </div>
    )),
    names.length === 0 ? MISSING : names.length > LISTED_NAMES_MAX && "…",
  ];
  const columns: Column<Transaction>[] = [
    { title: "Transactional ID", cell: (transaction) => <Producer {...transaction} /> },
    { title: "State", cell: ({ state }) => <Badge>{state}</Badge> },
    { title: "Started", cell: (transaction) => <Started {...transaction} /> },
    {
      title: "Timeout",
      cell: ({ timeout_ms }) => <span class="nowrap">{formatPeriod(timeout_ms, "millisecond")}</span>,
    },
    { title: "Topics", cell: ({ topics }) => links("topics", topics) },
    { title: "Consumer groups", cell: ({ groups }) => links("groups", groups) },
    { title: "Partitions", kind: "number", cell: (transaction) => formatNumber(transaction.partitions_count) },
  ];
  const empty = (
    <Empty icon={GitCommitHorizontal} title="No open transactions">
      A transaction appears from its first write until it is committed or aborted. Most last only milliseconds.
    </Empty>
  );
  return (
    <KafkaListPage
      title="Transactions"
      description="A read_committed consumer cannot read past the first record of an open transaction."
    >
      {canList ? (
        <Listing
          noun="transactions"
          page={page}
          columns={columns}
          nameOf={({ id }) => id}
          nameLabel="transactional ID"
          empty={empty}
        />
      ) : (
        <NotPermitted operation="describe-transaction" />
      )}
    </KafkaListPage>
  );
}

function Producer({ id, producer_id: producerId, producer_epoch: epoch }: Transaction) {
  return (
    <>
      <Name name={id} />
      <small class="muted">
        Producer {String(producerId)}, epoch {epoch}
      </small>
    </>
  );
}

function Started({ started_at_ms: startedMs, timeout_ms: timeoutMs }: Transaction) {
  if (startedMs === null) return MISSING;
  return (
    <span class="nowrap" title={formatTime(startedMs)}>
      {formatAge(startedMs)} {Date.now() > startedMs + timeoutMs && <Badge tone="warning">overdue</Badge>}
    </span>
  );
}
