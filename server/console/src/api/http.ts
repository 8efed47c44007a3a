// Requests to the server. A request is plain data, so that it can also be shown as a curl command.

import { eventParser, type ServerEvent } from "../lib/events";
import { INVISIBLE, unicodeEscape } from "../lib/format";
import { parseJson, toJson } from "../lib/json";
import { joinPath, queryString, type Query } from "../lib/router";
import { quote } from "../lib/shell";
import { signOut, token } from "./token";

export interface ApiRequest {
  method?: "GET" | "POST" | "PATCH" | "DELETE";
  /** The segments after `/v1`. */
  path: string[];
  query?: Query;
  /** Replaces `query`, which omits empty parameters. It is encoded, and starts with `?`. */
  rawQuery?: string;
  basin?: string;
  headers?: Record<string, string>;
  encryptionKey?: string;
  body?: unknown;
}

/** An error response, or with status 0 the lack of a response. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
    readonly body: Record<string, unknown> = {},
  ) {
    super(message);
  }

  /** True if the same read may succeed later. */
  get isTransient(): boolean {
    return this.status === 0 || this.status === 429 || this.status >= 502;
  }
}

export function hasCode(error: unknown, ...codes: string[]): boolean {
  return error instanceof ApiError && codes.includes(String(error.body.code));
}

/** Sends a request and parses the response. */
export async function send<T>(request: ApiRequest, signal?: AbortSignal): Promise<T> {
  return parseJson((await sendForText(request, signal)) || "null");
}

/** Sends a request with the user's token, and signs out if the server no longer accepts that token. */
export async function sendForText(request: ApiRequest, signal?: AbortSignal): Promise<string> {
  const secret = token.value;
  try {
    return await sendWithToken(request, secret, signal);
  } catch (error) {
    throw signOutIfRejected(error as Error, secret);
  }
}

/**
 * Opens a session, and yields its server-sent events in the groups in which they arrive. It ends only by throwing: the
 * server's error, or one with status 0 if the connection closes or is silent for too long.
 */
export async function* sendForEvents(request: ApiRequest, signal: AbortSignal): AsyncGenerator<ServerEvent[], never> {
  const secret = token.value;
  const controller = new AbortController();
  const abort = () => controller.abort();
  const inTime = <T>(promise: Promise<T>) => {
    const timer = setTimeout(abort, TIMEOUT_MS);
    return promise.finally(() => clearTimeout(timer));
  };
  signal.throwIfAborted();
  signal.addEventListener("abort", abort);
  try {
    const init: RequestInit = { ...initOf(request, secret), signal: controller.signal, cache: "no-store" };
    const response = await inTime(fetch(urlOf(request), init));
    if (!response.ok) throw errorOf(response.status, await inTime(response.text()));
    const [reader, parse] = [response.body!.getReader(), eventParser()];
    for (let chunk; (chunk = (await inTime(reader.read())).value);) {
      const events = parse(chunk);
      const failure = events.find(({ name }) => name === "error");
      yield events.filter((event) => event !== failure);
      if (failure) throw errorOf(response.status, failure.data);
    }
  } catch (error) {
    if (error instanceof ApiError) throw signOutIfRejected(error, secret);
  } finally {
    signal.removeEventListener("abort", abort);
    abort();
  }
  signal.throwIfAborted();
  throw new ApiError(0, `The connection to the server at ${location.host} failed.`);
}

export async function sendWithToken(request: ApiRequest, secret: string | null, signal?: AbortSignal) {
  const { response, text } = await exchange(urlOf(request), initOf(request, secret), signal);
  if (!response.ok) throw errorOf(response.status, text);
  return text;
}

/** Returns the request as a curl command. Secrets appear only as the names of environment variables. */
export function toCurl(request: ApiRequest): string {
  const method = request.method ? `-X ${request.method} ` : "";
  const lines = [`curl -sS --fail-with-body ${method}${quote(urlOf(request))}`];
  if (token.value) lines.push('-H "authorization: Bearer $S2_ACCESS_TOKEN"');
  if (request.encryptionKey) lines.push('-H "s2-encryption-key: $S2_ENCRYPTION_KEY"');
  for (const [name, value] of Object.entries(headersOf(request))) lines.push(`-H ${quote(`${name}: ${value}`)}`);
  if (request.body !== undefined) lines.push(`-d ${quote(toJson(request.body).replace(INVISIBLE, unicodeEscape))}`);
  return lines.join(" \\\n  ");
}

const TIMEOUT_MS = 30_000;

function signOutIfRejected(error: Error, secret: string | null): Error {
  const isRejected = secret === token.value && hasCode(error, "authn", "network_policy_denied");
  if (isRejected) signOut(`You were signed out. ${error.message}`);
  return error;
}

function initOf(request: ApiRequest, secret: string | null): RequestInit {
  const headers = new Headers(headersOf(request));
  if (secret) headers.set("authorization", `Bearer ${secret}`);
  if (request.encryptionKey) headers.set("s2-encryption-key", request.encryptionKey);
  return { method: request.method, headers, body: request.body === undefined ? undefined : toJson(request.body) };
}

async function exchange(url: string, init: RequestInit, signal?: AbortSignal) {
  signal?.throwIfAborted();
  // A controller per request, because browsers keep a finished request in memory for as long as its signal lives.
  const controller = new AbortController();
  const abort = () => controller.abort();
  const timer = setTimeout(abort, TIMEOUT_MS);
  signal?.addEventListener("abort", abort);
  try {
    const response = await fetch(url, { ...init, signal: controller.signal, cache: "no-store" });
    return { response, text: await response.text() };
  } catch {
    signal?.throwIfAborted();
    const advice = init.method ? "The change may have taken effect, or may still do so." : "Check that it runs.";
    throw new ApiError(0, `The server at ${location.host} did not respond. ${advice}`);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
}

function urlOf({ path, query, rawQuery }: ApiRequest): string {
  return location.origin + joinPath("v1", ...path) + (rawQuery ?? queryString(query));
}

function headersOf({ basin, body, headers }: ApiRequest): Record<string, string> {
  return {
    // Encoding leaves a valid name unchanged, and lets the server reject any other.
    ...(basin !== undefined && { "s2-basin": encodeURIComponent(basin) }),
    ...(body !== undefined && { "content-type": "application/json" }),
    ...headers,
  };
}

function errorOf(status: number, text: string): ApiError {
  let body: Record<string, unknown> = {};
  try {
    body = parseJson(text) ?? {};
  } catch {
    // A proxy may respond with something other than JSON.
  }
  let message = String(body.message ?? `The server responded with status ${status}.`);
  if (body.seq_num_mismatch !== undefined) message = `Nothing was appended: the tail is ${body.seq_num_mismatch}.`;
  if (body.fencing_token_mismatch !== undefined) message = "Nothing was appended: the fencing token does not match.";
  return new ApiError(status, message.charAt(0).toUpperCase() + message.slice(1), body);
}
