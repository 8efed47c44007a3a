// The errors of the client. docs/reference/errors.md lists the server's codes.

/** A call has failed, after any retries. */
export class MillraceError extends Error {
  override name = "MillraceError";
  /** `no_effect` if no attempt can have changed anything. Otherwise the error is an {@link OutcomeUnknown}. */
  readonly outcome: "no_effect" | "unknown" = "no_effect";
  /**
   * The server's error code, such as `stream_not_found`. The client adds `connect`, `transport`, `timeout`,
   * `certificate`, `token_source`, `signed_out`, `request_too_large`, `invalid_response`, `unwritten`, `queue_full`,
   * `aborted` and `closed`.
   */
  readonly code: string;
  /** The stream's epoch, if the code is `epoch_mismatch`. */
  declare epoch?: number;

  constructor(code: string, message: string, cause?: unknown) {
    super(message, cause === undefined ? {} : { cause });
    this.code = code;
  }
}

/** The call may or may not have taken effect. A new append of its records could store them twice. */
export class OutcomeUnknown extends MillraceError {
  override name = "OutcomeUnknown";
  override readonly outcome = "unknown";
  /**
   * Sends the records again so that they are stored once, and returns the `Ack` of the last batch. A producer's retry
   * includes its unsent records. The client must still be open. It throws the errors of `Stream.append`.
   *
   * It is absent if the call was not an append, or if only a wait for a producer was aborted.
   */
  retry?: (options?: { signal?: AbortSignal }) => Promise<{ start: number; end: number; isRepeat: boolean }>;
}

/** An append has stored nothing, because of its `matchSeqNum`, `fencingToken` or `epoch`. */
export class ConditionFailed extends MillraceError {
  override name = "ConditionFailed";
  /** The stream's next sequence number, if the code is `seq_num_mismatch`. */
  seqNum?: number;
  /** The stream's token, if the code is `fencing_token_mismatch`. */
  fencingToken?: string;
}

/**
 * A token function throws this if it will get no token. The calls that wait for one then fail without a retry.
 *
 * They throw this class too, unless an earlier attempt has left their outcome unknown. A later call uses the function
 * again.
 */
export class SignedOut extends MillraceError {
  override name = "SignedOut";

  constructor(message = "the user is signed out") {
    super("signed_out", message);
  }
}

/** A handler throws this to receive its batch again after `delayMs` milliseconds, at most one hour. */
export class RetryLater extends Error {
  override name = "RetryLater";

  constructor(
    readonly delayMs: number,
    reason = "the handler has requested a retry",
  ) {
    super(reason);
  }
}

const RETRYABLE_WITHOUT_EFFECT = new Set([
  "connect",
  "token_source",
  "rate_limited",
  "hot_server",
  "transaction_conflict",
  "server_draining",
]);
const RETRYABLE_WITH_UNKNOWN_EFFECT = new Set([
  "transport",
  "timeout",
  "unavailable",
  "storage",
  "other",
  "request_timeout",
  "upstream_timeout",
  "client_hangup",
]);

interface ErrorBody {
  code?: string;
  message?: string;
  seq_num_mismatch?: number;
  fencing_token_mismatch?: string;
  epoch?: number;
  tail?: { seq_num: number };
}

/** The failure of one attempt. The application sees only its `final` form. */
export class AttemptError extends Error {
  body: ErrorBody = {};
  /** The HTTP status, or 0 if there was no response. */
  status = 0;
  retryAfterMs = 0;
  /** False if the attempt was rejected or never sent. */
  mayHaveEffect: boolean;

  constructor(
    readonly code: string,
    message: string,
    cause?: unknown,
  ) {
    super(message, { cause });
    this.mayHaveEffect = RETRYABLE_WITH_UNKNOWN_EFFECT.has(code) || code === "invalid_response";
    // A seek that another has superseded may have moved some streams.
    this.mayHaveEffect ||= code === "seek_conflict";
  }

  /** Decodes an error response, or an `error` event. */
  static parse(text: string, status = 200): AttemptError {
    let body: ErrorBody = {};
    try {
      body = JSON.parse(text) ?? {};
    } catch {
      // Proxies respond with HTML.
    }
    const error = serverError(body) ?? foreignError(text, status);
    error.body = body;
    error.status = status;
    error.mayHaveEffect ||= status >= 500 && !error.isRetryable;
    return error;
  }

  /** Narrows a caught value. Anything else is thrown again. */
  static from(caught: unknown): AttemptError {
    if (caught instanceof AttemptError) return caught;
    throw caught;
  }

  get isRetryable(): boolean {
    return isRetryable(this.code);
  }

  get mayBeFaultOfNode(): boolean {
    return this.isRetryable && this.code !== "rate_limited";
  }

  get isFailedCondition(): boolean {
    return ["seq_num_mismatch", "fencing_token_mismatch", "epoch_mismatch"].includes(this.code);
  }

  final(isOutcomeUnknown = false): MillraceError {
    const error = this.#classify(isOutcomeUnknown);
    if (this.code === "epoch_mismatch") error.epoch = this.body.epoch;
    return error;
  }

  #classify(isOutcomeUnknown: boolean): MillraceError {
    if (isOutcomeUnknown)
      return new OutcomeUnknown(
        this.code,
        `${this.message} (the request may or may not have taken effect)`,
        this.cause,
      );
    if (this.code === "signed_out") return new SignedOut(this.message);
    if (this.code === "records_removed") {
      return new MillraceError(this.code, `${this.message}; to continue after them, set acceptGaps`);
    }
    if (!this.isFailedCondition) return new MillraceError(this.code, this.message, this.cause);
    const error = new ConditionFailed(this.code, this.message);
    error.seqNum = this.body.seq_num_mismatch;
    error.fencingToken = this.body.fencing_token_mismatch;
    return error;
  }
}

export function isRetryable(code: string): boolean {
  return RETRYABLE_WITHOUT_EFFECT.has(code) || RETRYABLE_WITH_UNKNOWN_EFFECT.has(code);
}

/** Throws `invalid` unless an argument meets its requirement. */
export function check(isValid: unknown, requirement: string): asserts isValid {
  if (!isValid) throw new MillraceError("invalid", requirement);
}

/** JSON would turn `NaN` into `null`, and the server would then ignore the field. */
export function checkInteger(name: string, value: number | undefined): void {
  if (value === undefined) return;
  check(typeof value === "number", `${name} must be a number, not a ${typeof value}`);
  check(Number.isSafeInteger(value) && value >= 0, `${name} must be an integer of at least 0, not ${value}`);
}

/** Reports a response that lacks the expected form as `invalid_response`. */
export function decoding<T>(decode: () => T): T {
  try {
    return decode();
  } catch (cause) {
    throw new AttemptError("invalid_response", `cannot decode the response (${cause}); check the endpoint`, cause);
  }
}

/** Returns the text of any thrown value. */
export function describe(thrown: unknown): string {
  try {
    return String(thrown instanceof Error ? thrown.message || thrown.name : thrown);
  } catch {
    return "an error without text";
  }
}

function serverError(body: ErrorBody): AttemptError | undefined {
  if (typeof body.code === "string" && typeof body.message === "string") {
    return new AttemptError(body.code, body.message);
  }
  if (body.seq_num_mismatch !== undefined) {
    return new AttemptError("seq_num_mismatch", `the stream's next sequence number is ${body.seq_num_mismatch}`);
  }
  if (body.fencing_token_mismatch !== undefined) {
    return new AttemptError("fencing_token_mismatch", `the stream's fencing token is "${body.fencing_token_mismatch}"`);
  }
  return body.tail && new AttemptError("unwritten", `the read starts beyond the tail, which is ${body.tail.seq_num}`);
}

function foreignError(text: string, status: number): AttemptError {
  if (status === 413) {
    const advice = "remove its limit on request bodies, in nginx with `client_max_body_size 0`";
    return new AttemptError(
      "request_too_large",
      `a proxy has rejected the request as too large (status 413); ${advice}`,
    );
  }
  const isTemporary = status === 408 || status === 429 || status >= 500;
  const excerpt = JSON.stringify(text.slice(0, 200));
  const message = `a proxy or another server has responded with status ${status}: ${excerpt}`;
  return new AttemptError(isTemporary ? "transport" : "invalid_response", message);
}
