// The display of bodies and headers. They are untrusted, so they only ever become text nodes.

import type { StreamRecord } from "../api/records";
import { useAvro } from "../avro/schemas";
import { hexDump, prefix, textPrefix, toHex, toLossyText, toReadableText, type Bytes } from "../lib/bytes";
import { formatBytes, printable } from "../lib/format";
import { isJson, layOutJson } from "../lib/json";
import { Badge } from "../ui/layout";
import { commandOf, isTombstone } from "./record";

/** `json` also decodes Avro. It falls back to text for any other body, and to hex for one that is not text. */
export type BodyView = "json" | "text" | "hex";

const PREVIEW_CHARS_MAX = 240;
/** A longer body is cut off, because laying it out would stall the page. */
const BODY_CHARS_MAX = 64 << 10;

/** The start of a record's body on one line. */
export function Preview({ record, view }: { record: StreamRecord; view: BodyView }) {
  const avro = useAvro(record.body, PREVIEW_CHARS_MAX);
  if (avro?.json) return <Json text={avro.json} />;
  const command = commandOf(record);
  if (command) {
    return (
      <>
        <Badge tone="warning">{command.name}</Badge> <span class="muted">{printable(command.effect)}</span>
      </>
    );
  }
  if (record.body === "") return <Badge>{isTombstone(record) ? "tombstone" : "empty"}</Badge>;
  const text = textOf(textPrefix(record.body, PREVIEW_CHARS_MAX), view)?.slice(0, PREVIEW_CHARS_MAX);
  if (text === undefined) return <span class="muted">{toHex(prefix(record.body, PREVIEW_CHARS_MAX / 3))}</span>;
  return view === "json" && /^\s*(\{\s*"|\[\s*["{[])/.test(text) ? <Json text={text} /> : <>{printable(text)}</>;
}

/** A record's key on one line. */
export function Key({ bytes, charsMax }: { bytes: Bytes; charsMax: number }) {
  const avro = useAvro(bytes, charsMax);
  return <>{avro?.json ? printable(avro.json) + (avro.isCut ? "…" : "") : headerText(bytes, charsMax)}</>;
}

/** The whole body. */
export function Body({ body, view }: { body: Bytes; view: BodyView }) {
  const avro = useAvro(body, BODY_CHARS_MAX);
  if (!avro) return <RawBody body={body} view={view} />;
  const { schemaId, json, isCut, problem } = avro;
  return (
    <>
      {json ? (
        <pre class="body">
          <Json text={json} isIndented />
        </pre>
      ) : (
        <RawBody body={body} view={view} />
      )}
      <p class="muted wrap">
        {json
          ? `Decoded from Avro with schema ${schemaId}.`
          : `Not decoded with schema ${schemaId}. ${printable(problem!)}`}
        {isCut && " Only the start is shown."}
      </p>
    </>
  );
}

function RawBody({ body, view }: { body: Bytes; view: BodyView }) {
  const text = textOf(body, view);
  const shown = text?.slice(0, BODY_CHARS_MAX) ?? "";
  return (
    <>
      <pre class={text === null ? "body hex" : "body"}>
        {text === null ? (
          hexDump(prefix(body, BODY_CHARS_MAX))
        ) : view === "json" && isJson(text) ? (
          <Json text={shown} isIndented />
        ) : (
          shown.replace(/[^\t\r\n]+/g, printable)
        )}
      </pre>
      {(text ?? body).length > BODY_CHARS_MAX && (
        <p class="muted">Only the start is shown. Download the body to get all {formatBytes(body.length)}.</p>
      )}
    </>
  );
}

/** Returns the name or value of a header as text, or in hexadecimal if it is binary. */
export function headerText(bytes: Bytes, charsMax: number): string {
  const text = toReadableText(textPrefix(bytes, charsMax)) ?? `0x${toHex(prefix(bytes, charsMax), "")}`;
  return printable(text.length > charsMax ? `${text.slice(0, charsMax)}…` : text);
}

function textOf(body: Bytes, view: BodyView): string | null {
  if (view === "hex") return null;
  return view === "text" ? toLossyText(body) : toReadableText(body);
}

function Json({ text, isIndented = false }: { text: string; isIndented?: boolean }) {
  return (
    <span class="json">
      {layOutJson(text, isIndented).map(({ kind, text }) =>
        kind === "punctuation" ? text : <span class={`json-${kind}`}>{printable(text)}</span>,
      )}
    </span>
  );
}
