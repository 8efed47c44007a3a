// The dialogs that append a record, a trim command or a fence command.

import { hasCode } from "../api/http";
import { appendRequest, checkTail, type Position, type RecordContent, type StreamRef } from "../api/records";
import { fromBase64, fromText, type Bytes } from "../lib/bytes";
import { useLoad } from "../lib/load";
import { parseInteger } from "../lib/units";
import { RequestDialog } from "../ui/dialog";
import { MoreFields, SelectField, TextArea, TextField, type FormValues } from "../ui/fields";
import { toast } from "../ui/toast";
import { fenceCommand, trimCommand } from "./record";

interface WriteProps {
  source: StreamRef;
  close: () => void;
}

export const ENCODINGS: [string, string][] = [
  ["text", "Text (UTF-8)"],
  ["base64", "Base64"],
];

export function AppendDialog({ source, close }: WriteProps) {
  const request = (values: FormValues) => {
    const expected = values("match_seq_num");
    const record = { headers: parseHeaders(values("headers")), body: parseBody(values("body"), values("encoding")) };
    return appendRequest(source, record, {
      match_seq_num: expected ? parseInteger(expected, "The expected sequence number") : undefined,
      fencing_token: values("fencing_token") || undefined,
    });
  };
  const finish = ({ start }: { start: Position }) => toast(`Appended record ${start.seq_num}`);
  return (
    <RequestDialog title="Append a record" submit="Append" request={request} close={close} onDone={finish}>
      <TextArea label="Body" name="body" rows={7} placeholder='{"hello": "world"}' />
      <TextArea
        label="Headers"
        name="headers"
        rows={2}
        placeholder="name=value"
        hint="One on each line. Kafka consumers receive the header “key” as the record’s key."
      />
      <MoreFields title="Encoding and conditions">
        <SelectField label="Encoding of the body" name="encoding" options={ENCODINGS} />
        <div class="columns">
          <TextField label="Expected sequence number" name="match_seq_num" hint="Fails if the tail differs." />
          <TextField label="Fencing token" name="fencing_token" hint="Fails if the stream’s token differs." />
        </div>
      </MoreFields>
    </RequestDialog>
  );
}

export function TrimDialog({ source, close, onDone }: WriteProps & { onDone: () => void }) {
  const seqNum = (values: FormValues) => parseInteger(values("seq_num"), "The sequence number");
  const request = (values: FormValues) => appendRequest(source, trimCommand(seqNum(values)));
  const tail = useLoad((signal) => checkTail(source, signal), [source.basin, source.stream]);
  const check = (values: FormValues) => checkTrimPoint(source, seqNum(values)).finally(tail.reload);
  const finish = (_: unknown, values: FormValues) => {
    toast(`Trimmed the records before ${seqNum(values)}`);
    onDone();
  };
  return (
    <RequestDialog title="Trim the stream" submit="Trim" isDestructive {...{ request, check, close }} onDone={finish}>
      <p>Trimming deletes the oldest records of the stream. This cannot be undone.</p>
      <TextField
        label="First sequence number to keep"
        name="seq_num"
        required
        hint={`All records before it are deleted.${tail.data ? ` The tail is ${tail.data.seq_num}.` : ""}`}
      />
    </RequestDialog>
  );
}

export function FenceDialog({ source, close }: WriteProps) {
  const request = (values: FormValues) => appendRequest(source, fenceCommand(values("token")));
  const finish = (_: unknown, values: FormValues) => toast(`${values("token") ? "Set" : "Cleared"} the fencing token`);
  return (
    <RequestDialog title="Fence the stream" submit="Fence" request={request} close={close} onDone={finish}>
      <p>
        Appends that send another fencing token will fail. Appends that send none still succeed, unless a lease is held.
      </p>
      <TextField label="New fencing token" name="token" maxLength={36} hint="Leave it empty to clear the token." />
    </RequestDialog>
  );
}

/** Rejects a number beyond the tail, for which the server would trim everything. */
async function checkTrimPoint(source: StreamRef, seqNum: bigint) {
  const tail = await checkTail(source).catch((error: unknown) => {
    // A token may permit trims but not tail checks.
    if (!hasCode(error, "permission_denied")) throw error;
  });
  if (tail && seqNum > BigInt(tail.seq_num)) {
    throw new Error(`${seqNum} is beyond the tail. To delete all records, enter ${tail.seq_num}.`);
  }
}

export function parseBody(text: string, encoding: string): Bytes {
  try {
    return encoding === "base64" ? fromBase64(text) : fromText(text);
  } catch {
    throw new Error("The body is not valid base64.");
  }
}

export function parseHeaders(text: string): RecordContent["headers"] {
  const lines = text.split(/\r?\n/).filter((line) => line.trim());
  return lines.map((line) => {
    // An empty name would make the record a command.
    const [, name, value] = /^([^=]+)=(.*)$/s.exec(line) ?? [];
    if (name === undefined || value === undefined) throw new Error(`Write the header “${line}” as name=value.`);
    return [fromText(name), fromText(value)];
  });
}
