// The translation of the application's objects into the JSON of the HTTP API.

import { check } from "./errors.js";

export type Json = Record<string, unknown>;

/** JSON would turn `NaN` and `Infinity` into `null`, which removes a setting or a condition. */
export function toJson(fields: object): string {
  return JSON.stringify(fields, (name, value: unknown) => {
    check(typeof value !== "number" || Number.isFinite(value), `${name} must be a finite number, not ${value}`);
    return value;
  });
}

/** Converts a value, but keeps `undefined` and `null`. */
export function mapPresent<T, U>(value: T | null | undefined, convert: (value: T) => U): U | null | undefined {
  return value === undefined || value === null ? (value as null | undefined) : convert(value);
}

/** Removes the fields that are `undefined` or `null`. */
export function present<T extends object>(fields: T): { [Name in keyof T]?: NonNullable<T[Name]> } {
  return Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined && value !== null)) as {};
}
