// Detection of events that the server repeats although their handler has succeeded.
//
// A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but
// its commit has not arrived yet. See the rule "Repeats" in docs/contributors/client-rules.md.

/** Beyond this, the stream with the oldest success is forgotten, so its records can be handled again. */
const STREAMS_MAX = 10_000;

/** Identifies the records of an event within their stream. */
export interface Span {
  generation: number;
  first: number;
  end: number;
  /** A restore of the server can give the same sequence numbers to newer records. */
  lastTimestamp: number;
}

/** The last successful event of each recent stream. */
export class HandledSpans {
  /** By stream ID, oldest first. */
  readonly #spans = new Map<string, Span>();

  add(streamId: string, span: Span): void {
    this.#spans.delete(streamId);
    this.#spans.set(streamId, span);
    if (this.#spans.size > STREAMS_MAX) this.#spans.delete(this.#spans.keys().next().value!);
  }

  /** Returns true if the stream's last successful event had all of these records. */
  covers(streamId: string, span: Span | undefined): boolean {
    const known = this.#spans.get(streamId);
    if (!known || !span) return false;
    const isWithin = span.first >= known.first && span.end <= known.end;
    return isWithin && span.generation === known.generation && span.lastTimestamp <= known.lastTimestamp;
  }
}
