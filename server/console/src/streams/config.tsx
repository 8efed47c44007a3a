// The fields of stream and basin configurations. A form sends only what the user changed.

import type { U64 } from "../lib/format";
import { toJson } from "../lib/json";
import { BYTES, SECONDS, parseQuantity, quantityText } from "../lib/units";
import { Checkbox, SelectField, TextField, type FormValues } from "../ui/fields";

export interface StreamConfig {
  storage_class?: string | null;
  retention_policy?: { age: U64 } | { infinite: object } | null;
  retention_bytes?: U64;
  timestamping?: { mode: string | null; uncapped: boolean | null } | null;
  delete_on_empty?: { min_age_secs: U64 } | null;
  compaction?: { key_header: string } & Record<string, U64 | null>;
}

export interface BasinConfig {
  default_stream_config?: StreamConfig | null;
  stream_cipher?: string | null;
  create_stream_on_append?: boolean;
  create_stream_on_read?: boolean;
}

/** The words for a retention without a limit. The first is that of the commands. */
const INFINITE = ["infinite", "forever"];

/** The fields that a partition has from its topic, or that would remove it from the topic. */
const TOPIC_FIELDS = ["age", "bytes", "mode", "key_header", "empty"];

export function StreamFields({ config, isPartition }: { config: StreamConfig; isPartition?: boolean }) {
  const texts = textsOf(config);
  const field = (name: keyof typeof texts) => ({
    name,
    initial: texts[name],
    disabled: isPartition && TOPIC_FIELDS.includes(name),
  });
  const choices = (...values: string[]) =>
    [...new Set(["", ...values])].map((value): [string, string] => [value, value || "Default"]);
  const classes = choices("native", "standard", "express", texts.storage_class);
  const modes = choices("client-prefer", "client-require", "arrival");
  const futures: [string, string][] = [
    ["", "Default"],
    ["false", "Capped at the arrival time"],
    ["true", "Allowed"],
  ];
  return (
    <div class="columns">
      <TextField label="Retention time" {...field("age")} placeholder="Default" hint="Such as 12h, 7d or infinite." />
      <TextField label="Retention size" {...field("bytes")} placeholder="No limit" hint="Such as 500MiB or 10GiB." />
      <SelectField label="Timestamps" {...field("mode")} options={modes} />
      <SelectField label="Timestamps in the future" {...field("uncapped")} options={futures} />
      <TextField label="Delete when empty for" {...field("empty")} placeholder="Never" hint="Such as 1h or 30d." />
      <TextField
        label="Compact by header"
        {...field("key_header")}
        placeholder="No compaction"
        hint="Keeps the newest record for each value."
      />
      <SelectField label="Storage class" {...field("storage_class")} options={classes} />
    </div>
  );
}

export function BasinFields({ config }: { config: BasinConfig }) {
  const ciphers: [string, string][] = [
    ["", "None"],
    ["aegis-256", "AEGIS-256"],
    ["aes-256-gcm", "AES-256-GCM"],
  ];
  return (
    <>
      <Checkbox name="on_append" initial={config.create_stream_on_append}>
        Create a stream on its first append
      </Checkbox>
      <Checkbox name="on_read" initial={config.create_stream_on_read}>
        Create a stream on its first read
      </Checkbox>
      <SelectField
        label="Encryption of new streams"
        name="cipher"
        options={ciphers}
        initial={config.stream_cipher ?? ""}
        hint="Clients of an encrypted stream send its key with every request."
      />
    </>
  );
}

/** Returns the fields that differ from `config`. An emptied field becomes null, which selects the default. */
export function streamChanges(config: StreamConfig, values: FormValues): object {
  const texts: Record<string, string> = textsOf(config);
  const before = (name: string) => texts[name] ?? "";
  // A form has no value for a disabled field.
  const after = (name: string) => values.all(name)[0] ?? before(name);
  return changed(fromTexts(config, before), fromTexts(config, after));
}

/** Describes each change that may delete data. A default is unknown here, so it counts as the worse case. */
export function streamLosses(config: StreamConfig, values: FormValues): string[] {
  const changes: StreamConfig = streamChanges(config, values);
  const age = ({ retention_policy: policy }: StreamConfig, otherwise: number) =>
    !policy ? otherwise : "age" in policy ? Number(policy.age) : Infinity;
  const bytes = ({ retention_bytes }: StreamConfig) => Number(retention_bytes) || Infinity;
  const idle = ({ delete_on_empty }: StreamConfig) => Number(delete_on_empty?.min_age_secs) || Infinity;
  return [
    "retention_policy" in changes &&
      age(changes, 0) < age(config, Infinity) &&
      `Records that are older than ${values("age") || "the default retention time"} will be deleted.`,
    "retention_bytes" in changes &&
      (changes.retention_bytes === null || bytes(changes) < bytes(config)) &&
      `The oldest records beyond ${values("bytes") || "the basin’s default size, if it has one,"} will be deleted.`,
    changes.compaction && `Compaction will keep only the newest record for each value of “${values("key_header")}”.`,
    idle(changes) < idle(config) && `The stream will be deleted once it has been empty for ${values("empty")}.`,
  ].filter((loss) => typeof loss === "string");
}

export function basinChanges(config: BasinConfig, values: FormValues): object {
  const defaults = streamChanges(config.default_stream_config ?? {}, values);
  const fields = {
    create_stream_on_append: Boolean(values("on_append")),
    create_stream_on_read: Boolean(values("on_read")),
    stream_cipher: values("cipher") || null,
  };
  const default_stream_config = Object.keys(defaults).length > 0 ? defaults : undefined;
  return { ...changed({ ...config }, fields), default_stream_config };
}

function changed(before: Record<string, unknown>, after: Record<string, unknown>): object {
  return Object.fromEntries(
    Object.entries(after).filter(([name, value]) => toJson(value) !== toJson(before[name] ?? null)),
  );
}

function textsOf({ retention_policy: retention, timestamping, ...config }: StreamConfig) {
  return {
    storage_class: config.storage_class ?? "",
    age: !retention ? "" : "age" in retention ? quantityText(retention.age, SECONDS) : "infinite",
    bytes: quantityText(config.retention_bytes, BYTES),
    mode: timestamping?.mode ?? "",
    uncapped: String(timestamping?.uncapped ?? ""),
    empty: quantityText(config.delete_on_empty?.min_age_secs, SECONDS),
    key_header: config.compaction?.key_header ?? "",
  };
}

function fromTexts(config: StreamConfig, text: (name: string) => string) {
  const optional = <T,>(name: string, parse: (text: string) => T) => (text(name) ? parse(text(name)) : null);
  const retention = (age: string) =>
    INFINITE.includes(age.trim().toLowerCase())
      ? { infinite: {} }
      : { age: parseQuantity(age, SECONDS, "The retention time") };
  // The server replaces all compaction settings together, so those without a field are sent back.
  const tuning = Object.entries(config.compaction ?? {})
    .filter(([name]) => name !== "key_header")
    .map(([name, value]) => [name, typeof value === "string" ? BigInt(value) : value]);
  return {
    storage_class: optional("storage_class", String),
    retention_policy: optional("age", retention),
    retention_bytes: optional("bytes", (bytes) => parseQuantity(bytes, BYTES, "The retention size")),
    timestamping: { mode: optional("mode", String), uncapped: optional("uncapped", (value) => value === "true") },
    delete_on_empty: optional("empty", (age) => ({ min_age_secs: parseQuantity(age, SECONDS, "The deletion time") })),
    compaction: optional("key_header", (key_header) => ({ ...Object.fromEntries(tuning), key_header })),
  };
}
