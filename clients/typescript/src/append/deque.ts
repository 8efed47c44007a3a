// A double-ended queue. `Array.shift` copies a large array, and a `Set` cannot return its last value.

export type End = "oldest" | "newest";

export class Deque<Value> {
  readonly #values = new Map<number, Value>();
  #oldestIndex = 0;

  get size(): number {
    return this.#values.size;
  }

  push(value: Value): void {
    this.#values.set(this.#oldestIndex + this.size, value);
  }

  /** The queue must not be empty. */
  peek(end: End): Value {
    return this.#values.get(this.#indexOf(end))!;
  }

  /** The queue must not be empty. */
  remove(end: End): void {
    this.#values.delete(this.#indexOf(end));
    if (end === "oldest") this.#oldestIndex++;
  }

  #indexOf(end: End): number {
    return end === "oldest" ? this.#oldestIndex : this.#oldestIndex + this.size - 1;
  }
}
