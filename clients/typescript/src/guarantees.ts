// The comparison with which an `ensure` finds that an existing basin or stream protects records less than requested.

import { query } from "./call.js";
import type { BasinConfig, StreamConfig } from "./config.js";
import { MillraceError } from "./errors.js";
import type { Transport } from "./transport.js";

/** The retention of new streams in a basin whose configuration has none, as in S2. */
const OMITTED_RETENTION_MS = 7 * 24 * 3600 * 1000;

/** The configuration of a stream, or that of a basin's new streams with their cipher. */
export type Guarantees = StreamConfig & Pick<BasinConfig, "streamCipher">;

/** Returns true for the storage classes that lose nothing if all disks are lost. */
export function isInObjectStorage({ storageClass }: Guarantees): boolean {
  return (storageClass ?? "native") !== "native";
}

type Class = StreamConfig["storageClass"];

/** Returns the class of a new stream that names the class `named`, which may be absent or lack buckets. */
export async function realClass(transport: Transport, named: Class, signal?: AbortSignal): Promise<Class> {
  const decode = ([location]: [{ storage_classes: Class[]; default_storage_class: Class }]): Class =>
    location.storage_classes.find((name) => name === (named ?? location.default_storage_class));
  try {
    return await query(transport, { method: "GET", path: "/locations", headers: {}, signal, decode });
  } catch (caught) {
    if (caught instanceof MillraceError && caught.code === "permission_denied") return named;
    throw caught;
  }
}

/** Throws if `resource` gives less than `requested`. Calls `readExisting` only if that requests anything. */
export async function checkGuarantees(
  resource: string,
  requested: Guarantees,
  readExisting: () => Promise<Guarantees>,
): Promise<void> {
  if (shortfalls(requested, { retentionMs: 0, retentionBytes: 0 }).length === 0) return;
  const existing = await readExisting().catch((caught: unknown) => {
    if (!(caught instanceof MillraceError) || caught.code !== "permission_denied") throw caught;
    const hint = "ensure must read the existing configuration, to compare it with the requested one";
    throw new MillraceError(caught.code, `${caught.message}; ${hint}`);
  });
  const found = shortfalls(requested, existing).join(", and ");
  if (!found) return;
  const hint = "change its configuration, or request no more than it has";
  const message = `${resource} exists, but gives less than requested: ${found}; ${hint}`;
  throw new MillraceError("resource_already_exists", message);
}

function shortfalls(requested: Guarantees, existing: Guarantees): string[] {
  const { retentionMs = OMITTED_RETENTION_MS, retentionBytes = Infinity } = existing;
  const found = [];
  if (retentionMs < (requested.retentionMs ?? 0)) found.push(`its retention is ${retentionMs / 1000} seconds`);
  if (retentionBytes < (requested.retentionBytes ?? 0)) found.push(`its size limit is ${retentionBytes} bytes`);
  if (isInObjectStorage(requested) && !isInObjectStorage(existing)) found.push("its storage class is native");
  if (requested.streamCipher && !existing.streamCipher) found.push("it has no cipher");
  return found;
}
