// The dialog that produces one record to a topic, by appending it to the stream of a partition.

import { useState } from "preact/hooks";
import { appendRequest, type Position, type RecordContent } from "../api/records";
import { fromText, type Bytes } from "../lib/bytes";
import { parseInteger } from "../lib/units";
import { ENCODINGS, parseBody, parseHeaders } from "../records/write";
import { RequestDialog } from "../ui/dialog";
import { Checkbox, MoreFields, SelectField, TextArea, TextField, type FormValues } from "../ui/fields";
import { toast } from "../ui/toast";
import type { TopicDescription } from "./api";
import { partitionOfKey } from "./partitioner";

interface ProduceProps {
  basin: string;
  topic: TopicDescription;
  close: () => void;
}

export function ProduceDialog({ basin, topic, close }: ProduceProps) {
  const count = topic.partitions_count;
  const [randomPartition] = useState(Math.floor(Math.random() * count));
  const isCompacted = topic.cleanup_policy.includes("compact");
  const partitionOf = (values: FormValues) => {
    if (!values("partition")) return values("key") ? partitionOfKey(fromText(values("key")), count) : randomPartition;
    const partition = Number(parseInteger(values("partition"), "The partition"));
    if (partition >= count) throw new Error(`The partition must be from 0 to ${count - 1}.`);
    return partition;
  };
  const request = (values: FormValues) => {
    const partition = partitionOf(values);
    const known = topic.partitions.find((listed) => listed.partition === partition);
    const stream = known?.stream ?? `${topic.name}/${partition}`;
    return appendRequest({ basin, stream }, toRecord(values, known?.key_header ?? "key"));
  };
  const losses = (values: FormValues) =>
    isCompacted && values("tombstone") ? ["Compaction will delete all records with this key."] : [];
  const onDone = ({ start }: { start: Position }, values: FormValues) =>
    toast(`Produced to partition ${partitionOf(values)} at offset ${start.seq_num}`);
  return (
    <RequestDialog
      title="Produce a record"
      submit="Produce"
      confirmation={{ name: topic.name, losses }}
      {...{ request, close, onDone }}
    >
      <div class="columns">
        <TextField label="Key" name="key" required={isCompacted} placeholder={isCompacted ? undefined : "None"} />
        <TextField
          label="Partition"
          name="partition"
          placeholder="By key"
          hint="Keys are hashed as in the Java client."
        />
      </div>
      <TextArea label="Value" name="body" rows={6} placeholder='{"hello": "world"}' />
      <TextArea label="Headers" name="headers" rows={2} placeholder="name=value" hint="One on each line." />
      <MoreFields title="Binary and null values">
        <SelectField label="Encoding of the value" name="encoding" options={ENCODINGS} />
        <Checkbox name="tombstone">Send a null value (a tombstone)</Checkbox>
      </MoreFields>
    </RequestDialog>
  );
}

/** Returns the S2 record that Kafka consumers receive as the record in the form (docs/reference/kafka-records.md). */
function toRecord(values: FormValues, keyHeader: string): RecordContent {
  const header = (name: string, value: string): [Bytes, Bytes] => [fromText(name), fromText(value)];
  const isReserved = (name: Bytes) => name === fromText(keyHeader) || name.startsWith("millrace.");
  const headers = parseHeaders(values("headers")).map(([name, value]): [Bytes, Bytes] => [
    isReserved(name) ? (`millrace.header.${name}` as Bytes) : name,
    value,
  ]);
  if (values("key")) headers.unshift(header(keyHeader, values("key")));
  if (values("tombstone") && values("body")) throw new Error("A tombstone has no value. Empty the value.");
  if (values("tombstone")) headers.push(header("millrace.tombstone", "true"));
  return { headers, body: parseBody(values("body"), values("encoding")) };
}
