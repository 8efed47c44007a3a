// Detection of events that the server repeats although their handler has succeeded.
//
// A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but
// its commit has not arrived yet. See the rule "Repeats" in docs/contributors/client-rules.md.

/** Beyond this, the stream with the oldest success is forgotten, so its records can be handled again. */
const STREAMS_MAX = 10_000;
/** For each stream. The quick jobs behind a long one can end before its repeat arrives. */
const SPANS_MAX = 8;

/** Identifies the records of an event within their stream. */
export interface Span {
  generation: number;
  first: number;
  end: number;
  /** A restore of the server can give the same sequence numbers to newer records. */
  lastTimestamp: number;
}

/** The last successful events of each recent stream. */
export class HandledSpans {
  /** By stream ID, oldest first. */
  readonly #spans = new Map<string, Span[]>();

  /** Once an earlier event has run again, the later ones must do so too. */
  add(streamId: string, span: Span): void {
    const known = this.#spans.get(streamId) ?? [];
    const last = known.at(-1);
    const continues = last?.generation === span.generation && last.end <= span.first;
    this.#spans.delete(streamId);
    this.#spans.set(streamId, continues ? [...known.slice(1 - SPANS_MAX), span] : [span]);
    if (this.#spans.size > STREAMS_MAX) this.#spans.delete(this.#spans.keys().next().value!);
  }

  /** Returns true if one of the stream's last successful events had all of these records. */
  covers(streamId: string, span: Span | undefined): boolean {
    return span !== undefined && (this.#spans.get(streamId)?.some((known) => isCovered(span, known)) ?? false);
  }
}

function isCovered(span: Span, known: Span): boolean {
  const isWithin = span.first >= known.first && span.end <= known.end;
  return isWithin && span.generation === known.generation && span.lastTimestamp <= known.lastTimestamp;
}
