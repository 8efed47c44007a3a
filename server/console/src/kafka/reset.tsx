// The dialog that resets the offsets of a consumer group. It commits exactly the offsets that its preview showed.

import { useState } from "preact/hooks";
import { send, type ApiRequest } from "../api/http";
import { formatCount, formatNumber, type U64 } from "../lib/format";
import { parseInteger } from "../lib/units";
import { Button } from "../ui/button";
import { Dialog, RequestForm } from "../ui/dialog";
import { ErrorNotice, Notice } from "../ui/feedback";
import { SelectField, TextField, type FormValues } from "../ui/fields";
import { LongTable, type Column } from "../ui/table";
import { toast } from "../ui/toast";

interface Move {
  topic: string;
  partition: number;
  previous_offset: U64 | null;
  new_offset: U64;
  start_offset: U64;
}

interface Preview {
  members_count: number;
  partitions: Move[];
}

interface ResetProps {
  basin: string;
  group: string;
  topics: string[];
  close: () => void;
  onDone: () => void;
}

/** This many resets fit into the body of a request, even with the longest topic names. */
const RESETS_PER_REQUEST = 150;

const TARGETS: [string, string][] = [
  ["earliest", "The earliest offset"],
  ["latest", "The latest offset"],
  ["timestamp_ms", "A time"],
  ["offset", "An offset"],
  ["shift", "A distance from the committed offset"],
];

const COLUMNS: Column<Move>[] = [
  { title: "Partition", cell: ({ topic, partition }) => <span class="wrap">{`${topic}/${partition}`}</span> },
  { title: "From", kind: "number", cell: (move) => formatNumber(move.previous_offset) },
  { title: "To", kind: "number", cell: (move) => formatNumber(move.new_offset) },
];

export function ResetDialog({ basin, group, topics, close, onDone }: ResetProps) {
  const [preview, setPreview] = useState<Preview>();
  const resource: ApiRequest = { method: "POST", path: ["admin", "kafka", "groups", group, "offsets"], basin };
  const request = (values: FormValues) => ({ ...resource, body: { dry_run: true, resets: [resetOf(values)] } });
  return (
    <Dialog title="Reset offsets" close={close}>
      <div hidden={Boolean(preview)}>
        <RequestForm<Preview> submit="Preview" request={request} cancel={close} onDone={setPreview}>
          <Fields topics={topics} />
        </RequestForm>
      </div>
      {preview && <Review {...{ preview, resource, close, onDone }} back={() => setPreview(undefined)} />}
    </Dialog>
  );
}

function Fields({ topics }: { topics: string[] }) {
  const [target, setTarget] = useState("earliest");
  const options = topics.map((topic): [string, string] => [topic, topic]);
  return (
    <div class="columns">
      <SelectField label="Topic" name="topic" options={[["", "All with a committed offset"], ...options]} />
      <TextField label="Partitions" name="partitions" placeholder="All" hint="Such as 0, 3, 4." />
      <SelectField label="Reset to" name="target" options={TARGETS} onChange={setTarget} />
      {target === "timestamp_ms" && <TextField label="Local time" name="value" isTime required />}
      {target === "offset" && <TextField label="Offset" name="value" required />}
      {target === "shift" && <TextField label="Distance" name="value" required hint="A negative one moves back." />}
    </div>
  );
}

function resetOf(values: FormValues) {
  const [target, text] = [values("target"), values("value").trim()];
  const partitions = values("partitions")
    .match(/[^\s,]+/g)
    ?.map((partition) => parseInteger(partition, "A partition"));
  if (partitions && !values("topic")) throw new Error("Choose the topic of these partitions.");
  const reset = (to: unknown) => ({ topic: values("topic") || undefined, partitions, to });
  if (target === "timestamp_ms") return reset({ timestamp_ms: Math.max(0, new Date(text).getTime()) });
  if (target === "offset") return reset({ offset: parseInteger(text, "The offset") });
  if (target !== "shift") return reset(target);
  return reset({ shift: (text.startsWith("-") ? -1n : 1n) * parseInteger(text.replace(/^[-+]/, ""), "The distance") });
}

interface ReviewProps extends Pick<ResetProps, "close" | "onDone"> {
  preview: Preview;
  resource: ApiRequest;
  back: () => void;
}

function Review({ preview: { members_count: membersCount, partitions }, resource, back, close, onDone }: ReviewProps) {
  const [error, setError] = useState<Error>();
  const [isSending, setSending] = useState(false);
  const apply = async () => {
    setSending(true);
    try {
      await commit(resource, partitions);
      toast(`Reset the offsets of ${formatCount(partitions.length, "partition")}`);
      close();
    } catch (error) {
      setError(error as Error);
      setSending(false);
    }
    onDone();
  };
  return (
    <>
      <div class="stack padded">
        <p>{effectOf(partitions)} Nothing has changed yet.</p>
        {membersCount > 0 && (
          <Notice tone="warning">
            The consumer group has {formatCount(membersCount, "member")}. Stop its consumers first, or the reset will
            fail.
          </Notice>
        )}
        <div class="card">
          <LongTable columns={COLUMNS} rows={partitions} limit={50} />
        </div>
        <ErrorNotice error={error} />
      </div>
      <footer>
        <span class="grow" />
        <Button onClick={back}>Back</Button>
        <Button kind="danger" disabled={isSending || partitions.length === 0} onClick={apply}>
          Commit these offsets
        </Button>
      </footer>
    </>
  );
}

function effectOf(moves: Move[]): string {
  const distances = moves.map((move) => BigInt(move.new_offset) - BigInt(move.previous_offset ?? move.start_offset));
  const total = (sign: bigint) =>
    distances.reduce((sum, distance) => (distance * sign > 0n ? sum + distance : sum), 0n);
  const [again, skipped] = [-total(-1n), total(1n)];
  const effects = [
    again > 0n && `read up to ${formatCount(again, "record")} again`,
    skipped > 0n && `skip up to ${formatCount(skipped, "record")}`,
  ].filter(Boolean);
  return `The consumer group will ${effects.join(", and ") || "neither repeat nor skip records"}.`;
}

async function commit(resource: ApiRequest, moves: Move[]) {
  for (let done = 0; done < moves.length; done += RESETS_PER_REQUEST) {
    const resets = moves
      .slice(done, done + RESETS_PER_REQUEST)
      .map((move) => ({ topic: move.topic, partitions: [move.partition], to: { offset: BigInt(move.new_offset) } }));
    await send({ ...resource, body: { resets } }).catch((error: Error) => {
      throw done === 0 ? error : new Error(`${error.message} The first ${done} partitions were reset. Try again.`);
    });
  }
}
