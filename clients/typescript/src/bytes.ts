// Conversions between text, bytes and base64. In Node, `Buffer` is much faster than the functions of the web.

import { check } from "./errors.js";
import { IS_NODE } from "./http.js";

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

export function toBytes(value: string | Uint8Array): Uint8Array {
  if (typeof value === "string") return IS_NODE ? Buffer.from(value) : encoder.encode(value);
  check(ArrayBuffer.isView(value), "a body or header must be a string or a Uint8Array; encode it, for example as JSON");
  return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
}

export function toText(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

export function toBase64(bytes: Uint8Array): string {
  if (IS_NODE) return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString("base64");
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

export function fromBase64(text: string): Uint8Array {
  // A small `Buffer` shares its memory with others, so it is copied.
  if (IS_NODE) return new Uint8Array(Buffer.from(text, "base64"));
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}
