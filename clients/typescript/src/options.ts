// The check of an object of options. JavaScript has no compiler to find a misspelt one, such as a condition.

import { check, MillraceError } from "./errors.js";

/** The names of all fields of a type. The compiler keeps such a list complete. */
export type Names<T> = Readonly<Record<keyof T, true>>;

/** Throws `invalid` unless `given` is an object that has only known fields. `kind` is a noun, such as "option". */
export function checkNames<T extends object>(
  given: T,
  known: Record<keyof NoInfer<T>, unknown>,
  kind = "option",
): void {
  const isObject = typeof given === "object" && given !== null;
  if (!isObject) throw new MillraceError("invalid", `the ${kind}s must be an object, not ${typeof given}`);
  check(!(given instanceof AbortSignal), "put the signal into an object of options: { signal }");
  for (const name of Object.keys(given)) {
    if (!Object.hasOwn(known, name)) throw unknownName(name, Object.keys(known), kind);
  }
}

function unknownName(name: string, known: string[], kind: string): MillraceError {
  const letters = (text: string) => text.replace(/[_-]/g, "").toLowerCase();
  const similar = known.find((each) => [letters(name), `${letters(name)}ms`].includes(letters(each)));
  const advice = similar ? `did you mean "${similar}"?` : `the ${kind}s are ${known.join(", ")}`;
  return new MillraceError("invalid", `unknown ${kind} "${name}"; ${advice}`);
}
