// The list of Kafka topics, and the creation of a topic.

import { Plus, Rows3 } from "lucide-preact";
import type { ApiRequest } from "../api/http";
import { usePermissions } from "../api/identity";
import { formatNumber } from "../lib/format";
import { navigate } from "../lib/router";
import { millrace } from "../lib/shell";
import { parseInteger } from "../lib/units";
import { OpenByName } from "../streams/open_by_name";
import { Action } from "../ui/button";
import { RequestDialog } from "../ui/dialog";
import { Empty } from "../ui/feedback";
import { MoreFields, SelectField, TextArea, TextField, type FormValues } from "../ui/fields";
import { Badge, Name } from "../ui/layout";
import { Listing } from "../ui/listing";
import type { Column } from "../ui/table";
import type { Topic } from "./api";
import { KafkaListPage, kafkaLink, useKafkaBasin, useKafkaList } from "./common";
import { parseSetting } from "./config";

const POLICIES: [string, string][] = [
  ["", "Delete old records"],
  ["compact", "Keep the newest record of each key"],
  ["compact,delete", "Both"],
];

export function TopicsPage() {
  const basin = useKafkaBasin();
  const canList = usePermissions()("list-streams", { basin });
  const page = useKafkaList<Topic>(canList ? basin : "", "topics");
  const linkTo = (name: string) => kafkaLink(basin, "topics", name);
  const columns: Column<Topic>[] = [
    { title: "Topic", cell: ({ name }) => <Name name={name} href={linkTo(name)} /> },
    { title: "Partitions", kind: "number", cell: (topic) => formatNumber(topic.partitions_count) },
    { title: "Cleanup policy", cell: (topic) => <Badge>{topic.cleanup_policy}</Badge> },
  ];
  const empty = (
    <Empty icon={Rows3} title="No topics yet" command={millrace("topic", "create", "greetings")}>
      Create a topic with the button above, from a terminal, or with any Kafka client.
    </Empty>
  );
  const create = (
    <Action
      kind="primary"
      icon={Plus}
      operation="create-stream"
      target={{ basin }}
      dialog={(close) => <CreateDialog basin={basin} close={close} />}
    >
      Create topic
    </Action>
  );
  return (
    <KafkaListPage title="Topics" description="Each partition of a Kafka topic is a stream." action={create}>
      {canList ? (
        <Listing noun="topics" page={page} columns={columns} nameOf={(topic) => topic.name} empty={empty} />
      ) : (
        <OpenByName noun="topic" operation="list-streams" linkTo={linkTo} />
      )}
    </KafkaListPage>
  );
}

function CreateDialog({ basin, close }: { basin: string; close: () => void }) {
  const request = (values: FormValues): ApiRequest => {
    const named = ["cleanup.policy", "retention.ms", "retention.bytes"].map((name) => [name, values(name)] as const);
    const settings = [...named.filter(([, text]) => text.trim()), ...parseLines(values("other"))];
    const repeated = settings.find(([name], index) => settings.findIndex(([other]) => other === name) < index);
    if (repeated) throw new Error(`The setting ${repeated[0]} is given twice.`);
    const body = {
      name: values("name"),
      partitions_count: values("count") ? parseInteger(values("count"), "The number of partitions") : undefined,
      config: Object.fromEntries(settings.map(([name, text]) => [name, parseSetting(name, text)])),
    };
    return { method: "POST", path: ["admin", "kafka", "topics"], basin, body };
  };
  const onDone = ({ name }: Topic) => navigate(kafkaLink(basin, "topics", name));
  const rule = "Letters, digits, dots, underscores and hyphens.";
  return (
    <RequestDialog title="Create a topic" submit="Create" {...{ request, close, onDone }}>
      <TextField label="Name" name="name" required maxLength={249} pattern="[\w.\-]+" title={rule} hint={rule} />
      <div class="columns">
        <TextField label="Partitions" name="count" placeholder="Default" hint="They can be added, but not removed." />
        <SelectField label="Cleanup policy" name="cleanup.policy" options={POLICIES} />
        <TextField
          label="Retention time"
          name="retention.ms"
          placeholder="Server’s default"
          hint="Such as 12h, 30d or forever."
        />
        <TextField label="Retention size" name="retention.bytes" placeholder="No limit" hint="For each partition." />
      </div>
      <MoreFields title="Other settings">
        <TextArea label="Settings" name="other" rows={3} placeholder="compression.type=zstd" hint="One on each line." />
      </MoreFields>
    </RequestDialog>
  );
}

function parseLines(text: string): [string, string][] {
  return (text.match(/\S.*/g) ?? []).map((line) => {
    const [, name, value] = /^([^=]+)=(.*)$/.exec(line) ?? [];
    if (name === undefined || value === undefined) throw new Error(`Write the setting “${line}” as name=value.`);
    return [name.trim(), value];
  });
}
