// Limits a client's requests in flight. A call chooses its node and starts its attempt's timer only after it leaves the queue.
import { onAbort } from "./signals.js";

export const MAX_IN_FLIGHT = 64;

class Waiters extends Set<() => void> {
  /** A new iterator would have to skip all deleted entries. */
  readonly #cursor = this.values();

  next(): (() => void) | undefined {
    return this.size > 0 ? this.#cursor.next().value : undefined;
  }
}

export class RequestQueue {
  #free = MAX_IN_FLIGHT;
  /** Retries go first, because their writes have an unknown outcome until they finish. */
  readonly #retries = new Waiters();
  readonly #newCalls = new Waiters();

  /** Waits for a slot. Returns false if the time is up or the signal aborts first. */
  async acquire(timeoutMs: number, isRetry: boolean, signal?: AbortSignal): Promise<boolean> {
    if (signal?.aborted) return false;
    if (this.#free > 0) {
      this.#free--;
      return true;
    }
    const waiters = isRetry ? this.#retries : this.#newCalls;
    return new Promise((resolve) => {
      const end = (hasSlot: boolean) => {
        waiters.delete(grant);
        clearTimeout(timer);
        signal?.removeEventListener("abort", expire);
        resolve(hasSlot);
      };
      const [grant, expire] = [() => end(true), () => end(false)];
      const timer = setTimeout(expire, Math.max(1, timeoutMs));
      onAbort(signal, expire);
      waiters.add(grant);
    });
  }

  release(): void {
    const grant = this.#retries.next() ?? this.#newCalls.next();
    if (grant) grant();
    else this.#free++;
  }
}
