// A Kafka topic: its records, partitions, consumers and settings.

import { Inbox, ListPlus, Plus, Users } from "lucide-preact";
import { useMemo } from "preact/hooks";
import type { ApiRequest } from "../api/http";
import { usePermissions } from "../api/identity";
import { nodeName, useClusterStatus } from "../cluster/status";
import { MISSING, formatBytes, formatCount, formatNumber, type U64 } from "../lib/format";
import { useLoad } from "../lib/load";
import { streamLink } from "../lib/router";
import { millrace } from "../lib/shell";
import { parseInteger } from "../lib/units";
import { RecordBrowser, type Subject } from "../records/browser";
import { Action } from "../ui/button";
import { RequestDialog } from "../ui/dialog";
import { Await, Empty, NotPermitted } from "../ui/feedback";
import { TextField, type FormValues } from "../ui/fields";
import { Card, Name, Page, Tabs } from "../ui/layout";
import { REFRESH_MS } from "../ui/listing";
import { Table, type Column } from "../ui/table";
import { toast } from "../ui/toast";
import { describeTopic, topicRequest, type Partition, type TopicDescription, type TopicRef } from "./api";
import { kafkaLink, useKafkaBasin, usePartitions, topicTarget } from "./common";
import { TopicFeed } from "./feed";
import { GroupListing } from "./groups";
import { ProduceDialog } from "./produce";
import { TopicSettings } from "./topic_settings";

const SIZE_REFRESH_MS = 15_000;

const sizeText = (bytes: U64 | null) => (bytes === null ? MISSING : formatBytes(bytes));

export function TopicPage({ topic }: { topic: string }) {
  const basin = useKafkaBasin();
  const ref = { basin, topic };
  const loaded = useLoad((signal) => describeTopic(ref, { limit: 1, sizes: false }, signal), [ref], REFRESH_MS);
  // The size costs the server a lookup for each partition, so the page does not wait for it.
  const size = useLoad((signal) => describeTopic(ref, { limit: 1 }, signal), [ref], SIZE_REFRESH_MS).data?.size_bytes;
  const { data } = loaded;
  const noConsumers = (
    <Empty icon={Users} title="No consumers">
      No consumer group that you may see reads this topic.
    </Empty>
  );
  const tabs = ({ config }: TopicDescription) => ({
    Records: <Records {...ref} exposed={config["millrace.stream"]} />,
    Partitions: <Partitions key={data?.partitions_count} {...ref} />,
    Consumers: <GroupListing basin={basin} topic={topic} empty={noConsumers} />,
    Settings: <TopicSettings {...ref} exposed={config["millrace.stream"]} />,
  });
  return (
    <Page
      title={topic}
      trail={[["Topics", kafkaLink(basin, "topics")]]}
      description={data && summaryOf({ ...data, size_bytes: size ?? null })}
      actions={data && <Actions basin={basin} topic={data} reload={loaded.reload} />}
    >
      <Await loaded={loaded}>{(description) => <Tabs tabs={tabs(description)} keeps={{ basin }} />}</Await>
    </Page>
  );
}

function summaryOf({ partitions_count, partitions, size_bytes, cleanup_policy }: TopicDescription): string {
  const replicasCount = partitions[0]?.replicas.length;
  return [
    formatCount(partitions_count, "partition"),
    replicasCount && formatCount(replicasCount, "replica"),
    size_bytes !== null && sizeText(size_bytes),
    `Cleanup: ${cleanup_policy}`,
  ]
    .filter(Boolean)
    .join(" · ");
}

function Actions({ basin, topic, reload }: { basin: string; topic: TopicDescription; reload: () => void }) {
  const exposed = topic.config["millrace.stream"];
  const target = topicTarget({ basin, topic: topic.name }, exposed);
  const add = (close: () => void) => <AddPartitionsDialog {...{ basin, topic, close, reload }} />;
  const produce = (close: () => void) => <ProduceDialog {...{ basin, topic, close }} />;
  return (
    <>
      {!exposed && (
        <Action icon={ListPlus} operation="create-stream" target={target} dialog={add}>
          Add partitions
        </Action>
      )}
      <Action kind="primary" icon={Plus} operation="append" target={target} dialog={produce}>
        Produce record
      </Action>
    </>
  );
}

function AddPartitionsDialog(props: { basin: string; topic: TopicDescription; close: () => void; reload: () => void }) {
  const { basin, topic, close, reload } = props;
  const total = (values: FormValues) => parseInteger(values("count"), "The number of partitions");
  const request = (values: FormValues): ApiRequest => ({
    ...topicRequest({ basin, topic: topic.name }, "partitions"),
    method: "POST",
    body: { partitions_count: total(values) },
  });
  const onDone = (_: unknown, values: FormValues) => {
    toast(`The topic now has ${formatCount(total(values), "partition")}`);
    reload();
  };
  return (
    <RequestDialog title="Add partitions" submit="Add partitions" {...{ request, close, onDone }}>
      <p>
        Partitions cannot be removed. Existing records stay where they are, but most keys will map to another partition,
        so consumers may receive a key’s new records before its old ones.
      </p>
      <TextField
        label="New total"
        name="count"
        required
        hint={`The topic has ${formatCount(topic.partitions_count, "partition")}.`}
      />
    </RequestDialog>
  );
}

function Records({ exposed, ...ref }: TopicRef & { exposed?: string }) {
  const subject = useMemo(
    (): Subject => ({
      noun: "topic",
      open: (start, filter) => new TopicFeed(ref, start, filter),
      unused: (
        <Empty icon={Inbox} title="No records yet" command={`echo hello | ${millrace("topic", "produce", ref.topic)}`}>
          Produce a record with the button above or from a terminal.
        </Empty>
      ),
    }),
    [ref.basin, ref.topic],
  );
  const canRead = usePermissions()("read", topicTarget(ref, exposed));
  return canRead ? <RecordBrowser subject={subject} /> : <NotPermitted operation="read" />;
}

function Partitions({ basin, topic }: TopicRef) {
  const { loaded, pager } = usePartitions<TopicDescription>(basin, "topics", topic);
  const status = useClusterStatus().data;
  const nameOf = (node: string) => (status ? nodeName(status, node) : node);
  const columns: Column<Partition>[] = [
    { title: "Partition", cell: ({ partition }) => partition },
    { title: "Stream", cell: ({ stream }) => <Name name={stream} href={streamLink(basin, stream)} /> },
    { title: "Size", kind: "number", cell: (partition) => sizeText(partition.size_bytes) },
    { title: "Start offset", kind: "number", cell: (partition) => formatNumber(partition.start_offset) },
    { title: "End offset", kind: "number", cell: (partition) => formatNumber(partition.end_offset) },
    { title: "Leader", cell: ({ leader }) => (leader ? nameOf(leader) : MISSING) },
    { title: "Replicas", cell: ({ replicas }) => replicas.map(nameOf).join(", ") || MISSING },
  ];
  return (
    <Card title="Partitions" note={pager}>
      <Await loaded={loaded}>{({ partitions }) => <Table columns={columns} rows={partitions} />}</Await>
    </Card>
  );
}
