// Repeats a request, and keeps its latest result.

/** @template T */
export class Poller {
  /** The latest answer. It stays when a later request fails. @type {T | null} */
  data = null;
  /** @type {Error | null} */
  error = null;
  #fetch;
  #interval;
  #changed;
  /** Counts the calls of `restart` and `stop`, so that an answer to an earlier question is discarded. */
  #generation = 0;

  /** @param {() => Promise<T>} fetch @param {number} interval In milliseconds. @param {() => void} changed */
  constructor(fetch, interval, changed) {
    this.#fetch = fetch;
    this.#interval = interval;
    this.#changed = changed;
  }

  stop() {
    this.#generation++;
  }

  /** Asks now. @param {boolean} repeats */
  async restart(repeats) {
    const generation = ++this.#generation;
    do {
      const start = performance.now();
      const result = await this.#fetch().catch((error) => (error instanceof Error ? error : new Error(String(error))));
      if (generation !== this.#generation) return;
      if (result instanceof Error) this.error = result;
      else [this.data, this.error] = [result, null];
      this.#changed();
      // A slow cluster is asked at most half of the time.
      await new Promise((resolve) => setTimeout(resolve, Math.max(this.#interval, performance.now() - start)));
    } while (repeats && generation === this.#generation);
  }
}
