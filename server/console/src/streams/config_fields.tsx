// The fields of stream and basin configurations. An empty field means what its placeholder says.

import { send } from "../api/http";
import { usePermissions } from "../api/identity";
import { useLoad, type Loaded } from "../lib/load";
import { Checkbox, SelectField, TextField } from "../ui/fields";
import type { BasinConfig, FieldName, StreamForm } from "./config";

type Option = [value: string, text: string];

/** The fields that a partition has from its topic, or that would remove it from the topic. */
const TOPIC_FIELDS = ["age", "bytes", "mode", "key_header", "empty"];

const MODES = ["client-prefer", "client-require", "arrival"].map((mode): Option => [mode, mode]);
const FUTURES: Option[] = [
  ["false", "Capped at the arrival time"],
  ["true", "Allowed"],
];
const CIPHERS: Option[] = [
  ["", "None"],
  ["aegis-256", "AEGIS-256"],
  ["aes-256-gcm", "AES-256-GCM"],
];

interface StreamFieldsProps {
  form: StreamForm;
  isPartition?: boolean;
  /** The class of an existing stream, which cannot change. */
  fixedClass?: string;
}

export function StreamFields({ form, isPartition, fixedClass }: StreamFieldsProps) {
  const field = (name: FieldName) => ({
    name,
    initial: form.texts[name],
    disabled: isPartition && TOPIC_FIELDS.includes(name),
  });
  const text = (name: FieldName, none: string) => ({ ...field(name), placeholder: form.unknown?.[name] ?? none });
  const select = (name: FieldName, options: Option[]) => {
    const unknown = form.unknown?.[name];
    return { ...field(name), options: unknown ? [["", unknown] as Option, ...options] : options };
  };
  const sizeHint =
    form.texts.bytes === "0B" ? "A limit of 0 deletes every record." : "Such as 500MiB, 10GiB or unlimited.";
  return (
    <div class="columns">
      <TextField label="Retention time" {...text("age", "Forever")} hint="Such as 12h, 30d or infinite." />
      <TextField label="Retention size" {...text("bytes", "No limit")} hint={sizeHint} />
      <SelectField label="Timestamps" {...select("mode", MODES)} />
      <SelectField label="Timestamps in the future" {...select("uncapped", FUTURES)} />
      <TextField label="Delete when empty for" {...text("empty", "Never")} hint="Such as 1h, 30d or never." />
      <TextField
        label="Compact by header"
        {...text("key_header", "No compaction")}
        hint="Keeps the newest record for each value."
      />
      {fixedClass ? (
        <TextField label="Storage class" name="storage_class" initial={fixedClass} disabled hint="It cannot change." />
      ) : (
        <ClassField form={form} />
      )}
    </div>
  );
}

export function BasinFields({ config }: { config: BasinConfig }) {
  return (
    <>
      <Checkbox name="create_stream_on_append" initial={config.create_stream_on_append}>
        Create a stream on its first append
      </Checkbox>
      <Checkbox name="create_stream_on_read" initial={config.create_stream_on_read}>
        Create a stream on its first read
      </Checkbox>
      <SelectField
        label="Encryption of new streams"
        name="cipher"
        options={CIPHERS}
        initial={config.stream_cipher ?? ""}
        hint="Clients of an encrypted stream send its key with every request."
      />
      <Checkbox name="allow_multiple_keys" initial={config.allow_multiple_keys}>
        Let a new encrypted stream accept other keys than its first
      </Checkbox>
    </>
  );
}

/** Loads the configuration of a basin. The data is null if the user may not read it. */
export function useBasinConfig(basin: string): Loaded<BasinConfig | null> {
  const canGet = usePermissions()("get-basin-config", { basin });
  return useLoad(async (signal) => (canGet ? send<BasinConfig>({ path: ["basins", basin] }, signal) : null), [basin]);
}

/** Offers the classes that the server has. A user who may not list them gets Native, which every server has. */
function ClassField({ form }: { form: StreamForm }) {
  const load = (signal: AbortSignal) => send<{ storage_classes: string[] }[]>({ path: ["locations"] }, signal);
  const available = useLoad(usePermissions()("list-locations") && load, []).data?.[0]?.storage_classes;
  const initial = form.texts.storage_class;
  const serverDefault = available ? `Server’s default (${available[0]})` : "Server’s default";
  const unset: Option = ["", form.unknown?.storage_class ?? serverDefault];
  const text = (name: string) => (available && !available.includes(name) ? `native (no buckets for ${name})` : name);
  const names = new Set([...(available ?? ["native"]), initial].filter(Boolean));
  const options = [...names].map((name): Option => [name, text(name)]);
  // In a new stream, the absence of a class selects that of its basin.
  const canUnset = !initial || !form.isNewStream;
  return (
    <SelectField
      label="Storage class"
      name="storage_class"
      initial={initial}
      options={canUnset ? [unset, ...options] : options}
    />
  );
}
