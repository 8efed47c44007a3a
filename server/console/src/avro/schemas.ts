// The schemas of the records in a view. They come from the schema registry, through the server.

import { createContext } from "preact";
import { useContext, useMemo } from "preact/hooks";
import { send } from "../api/http";
import { toArray, type Bytes } from "../lib/bytes";
import { Store, useStore } from "../lib/store";
import { decode, parseSchema, type AvroType } from "./decode";

/** The result for data that names a schema. It has either `json` or `problem`. */
export interface Decoded {
  schemaId: number;
  json?: string;
  isCut?: boolean;
  problem?: string;
}

/** Any binary record can name a schema. Beyond these limits, a view loads no further ones. */
const SCHEMAS_MAX = 100;
const SCHEMA_CHARS_MAX = 8 << 20;
/** Confluent's wire format starts with a zero byte and a 32-bit schema ID. */
const HEADER_BYTES = 5;

export class Schemas {
  /** Changes when a request has finished. */
  readonly version = new Store(0);
  /** The type, or the reason why it is not available. */
  private readonly known = new Map<number, AvroType | string>();
  private chars = 0;
  private isLoading = false;

  /** Decodes `bytes`, or starts to load their schema. Returns nothing if they do not name a schema. */
  decode(bytes: Bytes, charsMax: number): Decoded | undefined {
    if (bytes.length < HEADER_BYTES || bytes.charCodeAt(0) !== 0) return undefined;
    const data = toArray(bytes);
    const schemaId = new DataView(data.buffer).getInt32(1);
    if (schemaId <= 0) return undefined;
    const type = this.known.get(schemaId) ?? this.request(schemaId);
    if (typeof type === "string") return { schemaId, problem: type };
    try {
      return { schemaId, ...decode(type, data.subarray(HEADER_BYTES), charsMax) };
    } catch (error) {
      return { schemaId, problem: `The data does not match the schema: ${shortMessage(error)}.` };
    }
  }

  /** Loads one schema at a time. The records that still lack theirs ask again when `version` changes. */
  private request(id: number): string {
    if (this.known.size >= SCHEMAS_MAX || this.chars >= SCHEMA_CHARS_MAX) {
      return "This view has loaded too many schemas. Open a link to this record in a new tab.";
    }
    if (!this.isLoading) {
      this.isLoading = true;
      void this.load(id)
        .catch(shortMessage)
        .then((result) => {
          this.known.set(id, result);
          this.isLoading = false;
          this.version.set(this.version.value + 1);
        });
    }
    return "Loading the schema.";
  }

  private async load(id: number): Promise<AvroType | string> {
    const request = { path: ["admin", "schemas", String(id)] };
    const { format, schema, references } = await send<{ format: string; schema: string; references: string[] }>(
      request,
    );
    if (format !== "AVRO") return `The console decodes only Avro, and the schema is ${format.slice(0, 20)}.`;
    this.chars += [schema, ...references].join("").length;
    try {
      return parseSchema(schema, references);
    } catch (error) {
      return `The schema is invalid: ${shortMessage(error)}.`;
    }
  }
}

/** Null if the server has no schema registry. */
export const SchemasContext = createContext<Schemas | null>(null);

const UNCHANGING = new Store(0);

/** Decodes `bytes` as Avro, and renders the component again when their schema has arrived. */
export function useAvro(bytes: Bytes | undefined, charsMax: number): Decoded | undefined {
  const schemas = useContext(SchemasContext);
  const version = useStore(schemas?.version ?? UNCHANGING);
  return useMemo(() => (bytes ? schemas?.decode(bytes, charsMax) : undefined), [schemas, version, bytes, charsMax]);
}

/** The messages of avsc may quote a whole schema. */
function shortMessage(error: unknown): string {
  return (error as Error).message.slice(0, 300);
}
