// Sets of names in scopes and grants: their display, and their form field.

import { useState } from "preact/hooks";
import type { NameSet } from "../api/identity";
import { MISSING, printable } from "../lib/format";
import { SelectField, TextField, type FormValues } from "../ui/fields";

export function Names({ set }: { set?: NameSet }) {
  if (set && "prefix" in set) {
    return set.prefix ? <code title="Names with this prefix">{printable(set.prefix)}…</code> : <>All</>;
  }
  return set?.exact ? <code>{printable(set.exact)}</code> : <>{MISSING}</>;
}

interface FieldProps {
  label: string;
  name: string;
  initial?: NameSet;
  /** What it means to leave the set out. */
  absent?: string;
  hint?: string;
}

export function NameSetField({ label, name, initial, absent = "None", hint }: FieldProps) {
  const [initialKind, initialText] = Object.entries(initial ?? { none: "" })[0]!;
  const start = initialKind === "prefix" && !initialText ? "all" : initialKind;
  const [kind, setKind] = useState(start);
  const kinds: [string, string][] = [
    ["all", "All"],
    ["prefix", "Names with a prefix"],
    ["exact", "One name"],
    ["none", absent],
  ];
  const textLabel = `${label}: ${kind === "prefix" ? "prefix" : "name"}`;
  return (
    <div class="columns">
      <SelectField label={label} name={`${name}.kind`} options={kinds} initial={start} hint={hint} onChange={setKind} />
      {(kind === "prefix" || kind === "exact") && (
        <TextField label={textLabel} name={name} required initial={initialText} />
      )}
    </div>
  );
}

/** Returns the value of a `NameSetField`. */
export function nameSetOf(values: FormValues, name: string) {
  const kind = values(`${name}.kind`);
  return kind === "none" ? undefined : { [kind === "all" ? "prefix" : kind]: values(name) };
}
