// Kafka consumer groups, their members, and their lag.

import { RotateCcw, Trash2, Users } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { usePermissions } from "../api/identity";
import { MISSING, formatCount, formatNumber, printable, type U64 } from "../lib/format";
import { navigate, streamLink } from "../lib/router";
import { Action } from "../ui/button";
import { DeleteDialog } from "../ui/dialog";
import { Await, Empty, NotPermitted } from "../ui/feedback";
import { Badge, Card, Meter, Name, Page, Stat } from "../ui/layout";
import { Listing } from "../ui/listing";
import { Table, type Column } from "../ui/table";
import { KafkaListPage, kafkaLink, useKafkaBasin, useKafkaList, usePartitions } from "./common";
import { ResetDialog } from "./reset";

interface Group {
  id: string;
  group_protocol: string;
  state: string;
  members_count: number;
  topics: string[];
  lag: U64 | null;
}

interface Member {
  id: string;
  instance_id: string | null;
  client_id: string;
  client_host: string;
}

interface Partition {
  topic: string;
  partition: number;
  committed_offset: U64 | null;
  end_offset: U64 | null;
  lag: U64 | null;
  member: string | null;
}

interface GroupDescription extends Group {
  members: Member[];
  partitions: Partition[];
  has_more: boolean;
}

const LISTED_TOPICS_MAX = 3;

const MEMBER_COLUMNS: Column<Member>[] = [
  { title: "Client", cell: (member) => <Name name={member.client_id} /> },
  { title: "Host", cell: (member) => printable(member.client_host) },
  { title: "Member ID", cell: (member) => <span class="mono wrap">{printable(member.id)}</span> },
  { title: "Instance ID", cell: (member) => <span class="wrap">{printable(member.instance_id ?? MISSING)}</span> },
];

/** The groups of a basin, or with `topic` those that read it, with their lag in that topic. */
export function GroupListing({ basin, topic, empty }: { basin: string; topic?: string; empty: ComponentChildren }) {
  const can = usePermissions();
  const canList = ["describe-group", "consume-group", "delete-group"].some((operation) => can(operation, { basin }));
  const page = useKafkaList<Group>(canList ? basin : "", "groups", topic);
  if (!canList) return <NotPermitted operation="describe-group" />;
  const topicsOf = ({ topics }: Group) =>
    topics.slice(0, LISTED_TOPICS_MAX).join(", ") + (topics.length > LISTED_TOPICS_MAX ? ", …" : "") || MISSING;
  const columns: Column<Group>[] = [
    { title: "Consumer group", cell: ({ id }) => <Name name={id} href={kafkaLink(basin, "groups", id)} /> },
    { title: "State", cell: ({ state }) => <State state={state} /> },
    { title: "Protocol", cell: (group) => group.group_protocol },
    { title: "Topics", cell: (group) => <span class="wrap">{topicsOf(group)}</span> },
    { title: "Members", kind: "number", cell: (group) => formatNumber(group.members_count) },
    { title: "Lag", kind: "number", cell: (group) => formatNumber(group.lag) },
  ];
  return <Listing noun="consumer groups" page={page} columns={columns} nameOf={(group) => group.id} empty={empty} />;
}

export function GroupsPage() {
  const basin = useKafkaBasin();
  const command = "kcat -b 127.0.0.1:9092 -G readers -X auto.offset.reset=earliest greetings";
  const empty = (
    <Empty icon={Users} title="No consumer groups yet" command={command}>
      A consumer group appears when a consumer joins it or commits an offset. Use the address of your Kafka listener in
      this example.
    </Empty>
  );
  return (
    <KafkaListPage
      title="Consumer groups"
      description="Lag is the number of records after a consumer group’s committed offsets, up to the first open transaction. A partition without a committed offset counts in full."
    >
      <GroupListing basin={basin} empty={empty} />
    </KafkaListPage>
  );
}

export function GroupPage({ group }: { group: string }) {
  const basin = useKafkaBasin();
  const { loaded, pager } = usePartitions<GroupDescription>(basin, "groups", group);
  return (
    <Page
      title={group}
      trail={[["Consumer groups", kafkaLink(basin, "groups")]]}
      actions={loaded.data && <Actions basin={basin} group={loaded.data} reload={loaded.reload} />}
    >
      <Await loaded={loaded}>
        {(description) => (
          <>
            <div class="stats">
              <Stat label="State">{description.state}</Stat>
              <Stat label="Protocol">{description.group_protocol}</Stat>
              <Stat label="Total lag">
                {description.lag === null ? MISSING : formatCount(description.lag, "record")}
              </Stat>
              <Stat label="Members">{formatNumber(description.members_count)}</Stat>
            </div>
            <Card title="Partitions" note={pager}>
              <Partitions basin={basin} description={description} />
            </Card>
            <Card title="Members">
              {description.members.length > 0 ? (
                <Table columns={MEMBER_COLUMNS} rows={description.members} />
              ) : (
                <p class="muted padded">The consumer group has no members.</p>
              )}
            </Card>
          </>
        )}
      </Await>
    </Page>
  );
}

function Actions({ basin, group: { id, topics }, reload }: { basin: string; group: Group; reload: () => void }) {
  const target = { basin, group: id };
  const reset = (close: () => void) => <ResetDialog {...target} topics={topics} close={close} onDone={reload} />;
  const request = { path: ["admin", "kafka", "groups", id], basin };
  const onDone = () => navigate(kafkaLink(basin, "groups"));
  const remove = (close: () => void) => (
    <DeleteDialog noun="consumer group" name={id} {...{ request, close, onDone }}>
      Deletes the consumer group’s committed offsets. Its consumers must have stopped, and their setting
      auto.offset.reset determines where they start again.
    </DeleteDialog>
  );
  return (
    <>
      <Action icon={RotateCcw} operation="consume-group" target={target} dialog={reset}>
        Reset offsets
      </Action>
      <Action icon={Trash2} operation="delete-group" target={target} dialog={remove}>
        Delete consumer group
      </Action>
    </>
  );
}

function Partitions({ basin, description: { partitions, members } }: { basin: string; description: GroupDescription }) {
  if (partitions.length === 0) return <p class="muted padded">The consumer group has not committed an offset.</p>;
  const largestLag = Math.max(...partitions.map(({ lag }) => Number(lag)));
  const clientOf = ({ member }: Partition) => members.find(({ id }) => id === member)?.client_id ?? member ?? MISSING;
  const committed = ({ topic, partition, committed_offset: offset }: Partition) =>
    offset === null ? (
      "none"
    ) : (
      <a href={streamLink(basin, `${topic}/${partition}`, { seq_num: offset })} title="Show the records from here on">
        {formatNumber(offset)}
      </a>
    );
  const columns: Column<Partition>[] = [
    { title: "Topic", cell: ({ topic }) => <Name name={topic} href={kafkaLink(basin, "topics", topic)} /> },
    { title: "Partition", cell: ({ partition }) => partition },
    { title: "Consumer", cell: (partition) => <span class="wrap">{printable(clientOf(partition))}</span> },
    { title: "Committed offset", kind: "number", cell: committed },
    { title: "End offset", kind: "number", cell: (partition) => <EndOffset basin={basin} {...partition} /> },
    {
      title: "Lag",
      kind: "number",
      cell: ({ lag }) => [formatNumber(lag), <Meter share={Number(lag) / largestLag} />],
    },
  ];
  return <Table columns={columns} rows={partitions} />;
}

/** The lag stops at the last stable offset, so an end offset beyond it shows that a transaction is open. */
function EndOffset({ basin, committed_offset: committed, end_offset: end, lag }: Partition & { basin: string }) {
  const stable = lag === null || committed === null ? null : BigInt(committed) + BigInt(lag);
  return (
    <>
      {formatNumber(end)}
      {stable !== null && end !== null && stable < BigInt(end) && (
        <small>
          <a href={kafkaLink(basin, "transactions")}>open transaction at {formatNumber(String(stable))}</a>
        </small>
      )}
    </>
  );
}

function State({ state }: { state: string }) {
  return <Badge tone={state === "Stable" ? "good" : state === "Empty" ? undefined : "warning"}>{state}</Badge>;
}
