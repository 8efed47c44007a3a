// Decoding of Avro data into JSON text. Both the schema and the data are untrusted.
//
// avsc parses schemas and decodes single values. Its readers for records, arrays and maps are not used. They are
// generated code, which the Content-Security-Policy forbids, and they accept five bytes as a billion nulls.

// @ts-expect-error The package has declarations only for its entry point, which needs Node's streams.
import * as library from "avsc/lib/types";
import { fromArray, toHex } from "../lib/bytes";

/** The members of avsc's types that this module uses. `typeName` determines which of them exist. */
export interface AvroType {
  typeName: string;
  fields: { name: string; type: AvroType }[];
  types: AvroType[];
  itemsType: AvroType;
  valuesType: AvroType;
  decode(data: Uint8Array, offset: number): { value: unknown; offset: number };
}

interface Annotation {
  logicalType?: unknown;
  scale?: unknown;
}

const DEPTH_MAX = 100;
/** A longer decimal is shown in hexadecimal, because the conversion takes quadratic time. */
const DECIMAL_BYTES_MAX = 64;
const DECIMAL_SCALE_MAX = 200;

const { Type, builtins } = library;
const generatesNothing = () => undefined;
Type.prototype._createBranchConstructor = generatesNothing;
for (const name of ["Constructor", "Reader", "Skipper", "Writer", "Checker"]) {
  builtins.RecordType.prototype[`_create${name}`] = generatesNothing;
}

const STRING: AvroType = Type.forSchema("string");
const LONG: AvroType = builtins.LongType.__with({
  fromBuffer: (bytes: Uint8Array) => new DataView(bytes.buffer, bytes.byteOffset).getBigInt64(0, true),
  ...Object.fromEntries(["toBuffer", "fromJSON", "toJSON", "isValid", "compare"].map((name) => [name, () => {}])),
});
const annotations = new WeakMap<AvroType, Annotation>();

/** Parses a schema. `references` define the names that it uses, each before its first use. */
export function parseSchema(schema: string, references: string[] = []): AvroType {
  const typeHook = (definition: Annotation, options: object) => {
    if (definition.logicalType === undefined) return undefined;
    const type = Type.forSchema({ ...definition, logicalType: undefined }, options);
    annotations.set(type, definition);
    return type;
  };
  const options = { registry: Object.create(null), wrapUnions: true, typeHook };
  // Defaults do not affect the encoding, and avsc would check them with generated code.
  const parse = (text: string) => JSON.parse(text, (name, value) => (name === "default" ? undefined : value));
  return [...references, schema].map((text) => Type.forSchema(parse(text), options)).at(-1);
}

/**
 * Returns `data` as JSON. A union appears as its value, and bytes appear in hexadecimal.
 *
 * Decoding stops after `charsMax` characters. Every value adds at least one, so this also bounds time and memory.
 * Throws an error if the data up to there does not match the type.
 */
export function decode(type: AvroType, data: Uint8Array, charsMax: number): { json: string; isCut: boolean } {
  const reader = new Reader(data, charsMax);
  let json = "";
  for (const piece of reader.value(type, 0)) {
    json += piece;
    if (json.length > charsMax) return { json: json.slice(0, charsMax), isCut: true };
  }
  if (reader.offset < data.length) throw new Error("the data is longer than the schema describes");
  return { json, isCut: false };
}

class Reader {
  offset = 0;

  constructor(
    private readonly data: Uint8Array,
    private readonly charsMax: number,
  ) {}

  /** Yields the next value in pieces of JSON. */
  *value(type: AvroType, depth: number): Generator<string> {
    if (depth > DEPTH_MAX) throw new Error(`the data is nested more than ${DEPTH_MAX} levels deep`);
    if (type.typeName === "record" || type.typeName === "error") {
      yield "{";
      for (const [index, field] of type.fields.entries()) {
        yield `${index > 0 ? "," : ""}${JSON.stringify(field.name)}:`;
        yield* this.value(field.type, depth + 1);
      }
      yield "}";
    } else if (type.typeName === "array" || type.typeName === "map") {
      yield* this.collection(type, depth);
    } else if (type.typeName === "union:wrapped") {
      const branch = type.types[Number(this.read(LONG))];
      if (!branch) throw new Error("the data selects a branch that its union does not have");
      yield* this.value(branch, depth + 1);
    } else {
      yield this.toJson(this.read(type.typeName === "long" ? LONG : type), annotations.get(type) ?? {});
    }
  }

  /** An array or map is a series of blocks. A negative count is followed by the size of its block. */
  private *collection(type: AvroType, depth: number): Generator<string> {
    const isMap = type.typeName === "map";
    yield isMap ? "{" : "[";
    for (let count, separator = ""; (count = Number(this.read(LONG))) !== 0;) {
      if (count < 0) this.read(LONG);
      for (let index = 0; index < Math.abs(count); index += 1, separator = ",") {
        yield isMap ? `${separator}${JSON.stringify(this.read(STRING))}:` : separator;
        yield* this.value(isMap ? type.valuesType : type.itemsType, depth + 1);
      }
    }
    yield isMap ? "}" : "]";
  }

  private read(type: AvroType): unknown {
    const { value, offset } = type.decode(this.data, this.offset);
    if (offset < 0) throw new Error("the data is shorter than the schema describes");
    this.offset = offset;
    return value;
  }

  private toJson(value: unknown, { logicalType, scale = 0 }: Annotation): string {
    if (value instanceof Uint8Array) {
      const hex = `0x${toHex(fromArray(value.subarray(0, this.charsMax)), "")}`;
      return (logicalType === "decimal" && formatDecimal(hex, value.length, Number(scale))) || `"${hex}"`;
    }
    if (typeof value !== "number" && typeof value !== "bigint") return JSON.stringify(value);
    const time = formatTime(BigInt(Number.isInteger(Number(value)) ? value : 0), logicalType);
    return time || !Number.isFinite(Number(value)) ? `"${time ?? value}"` : String(value);
  }
}

function formatDecimal(hex: string, bytes: number, scale: number): string | undefined {
  const isValidScale = Number.isInteger(scale) && scale >= 0 && scale <= DECIMAL_SCALE_MAX;
  if (bytes === 0 || bytes > DECIMAL_BYTES_MAX || !isValidScale) return undefined;
  const unscaled = BigInt.asIntN(8 * bytes, BigInt(hex));
  const digits = String(unscaled < 0n ? -unscaled : unscaled).padStart(scale + 1, "0");
  return (unscaled < 0n ? "-" : "") + (scale > 0 ? `${digits.slice(0, -scale)}.${digits.slice(-scale)}` : digits);
}

/** Returns a date or timestamp since 1970 in RFC 3339, and nothing for any other value. */
function formatTime(value: bigint, logicalType: unknown): string | undefined {
  const iso = (unixMs: bigint) => (value < 0n ? null : new Date(Number(unixMs)).toJSON());
  if (logicalType === "date") return iso(value * 86_400_000n)?.split("T")[0];
  if (logicalType === "timestamp-millis") return iso(value) ?? undefined;
  if (logicalType !== "timestamp-micros") return undefined;
  return iso(value / 1000n)?.replace("Z", `${String(value % 1000n).padStart(3, "0")}Z`);
}
