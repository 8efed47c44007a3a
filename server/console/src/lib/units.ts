// Parsing of the numbers, durations and sizes that users type. Each function throws an error for the user to read.

import type { U64 } from "./format";

export interface Units {
  /** The size of each unit, from the largest to the smallest. */
  sizes: Record<string, bigint>;
  example: string;
}

export const SECONDS: Units = { sizes: { d: 86_400n, h: 3600n, m: 60n, s: 1n }, example: "90s, 30m, 12h or 7d" };
export const BYTES: Units = {
  sizes: { TiB: 1n << 40n, GiB: 1n << 30n, MiB: 1n << 20n, KiB: 1n << 10n, B: 1n },
  example: "500MiB or 10GiB",
};

/** Returns true for a word that means a retention without a time limit. `infinite` is that of the commands. */
export function isForever(text: string): boolean {
  return /^\s*(infinite|forever)\s*$/i.test(text);
}

/** Returns true for the word that means no size limit. */
export function isUnlimited(text: string): boolean {
  return /^\s*unlimited\s*$/i.test(text);
}

/** Parses an unsigned 64-bit integer, which may contain thousands separators. */
export function parseInteger(text: string, label: string): bigint {
  const digits = text.trim().replaceAll(",", "");
  if (/^\d+$/.test(digits) && BigInt(digits) < 1n << 64n) return BigInt(digits);
  throw new Error(`${label} must be a whole number from 0 to 18446744073709551615.`);
}

export function parseQuantity(text: string, units: Units, label: string): bigint {
  const [, digits, unit] = /^(\d+)\s*([a-z]+)$/i.exec(text.trim()) ?? [];
  const size = Object.entries(units.sizes).find(([name]) => name.toLowerCase() === unit?.toLowerCase())?.[1];
  if (digits && size) return BigInt(digits) * size;
  throw new Error(`${label} must be a whole number with a unit, such as ${units.example}.`);
}

/** Returns the text that `parseQuantity` turns into exactly `value`, or an empty string for zero. */
export function quantityText(value: U64 | null | undefined, units: Units): string {
  if (!value) return "";
  const [name, size] = Object.entries(units.sizes).find(([, size]) => BigInt(value) % size === 0n)!;
  return `${BigInt(value) / size}${name}`;
}
