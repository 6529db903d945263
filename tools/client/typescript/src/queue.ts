// Suspends calls, and limits a client's calls in flight. A call chooses its node only after it leaves the queue.

export const MAX_IN_FLIGHT = 64;
const MAX_TIMER_MS = 2 ** 31 - 1;

/** Suspended calls, each with the function that wakes it. */
export class Waiters extends Map<object, () => void> {
  /** Returns true if the call is woken, and false if the time is up or the signal aborts first. */
  wait(call: { signal?: AbortSignal }, until: number): Promise<boolean> {
    const { signal } = call;
    return new Promise((resolve) => {
      if (signal?.aborted) return resolve(false);
      const end = (isWoken: boolean) => {
        this.delete(call);
        clearTimeout(timer);
        signal?.removeEventListener("abort", expire);
        resolve(isWoken);
      };
      const expire = () => end(false);
      const timer = setTimeout(expire, Math.min(Math.max(1, Math.ceil(until - performance.now())), MAX_TIMER_MS));
      signal?.addEventListener("abort", expire);
      this.set(call, () => end(true));
    });
  }
}

export class RequestQueue {
  #free = MAX_IN_FLIGHT;
  /** Retries go first, because their writes have an unknown outcome until they finish. A new cursor would have to skip all deleted entries. */
  readonly #lanes = [new Waiters(), new Waiters()].map((waiters) => ({ waiters, cursor: waiters.values() }));

  /** Waits for a slot. Returns false if the time is up or the signal aborts first. */
  async acquire(call: { signal?: AbortSignal }, until: number, isRetry: boolean): Promise<boolean> {
    if (this.#free === 0) return this.#lanes[isRetry ? 0 : 1].waiters.wait(call, until);
    this.#free--;
    return true;
  }

  release(): void {
    const grant = this.#lanes.find(({ waiters }) => waiters.size > 0)?.cursor.next().value;
    if (grant) grant();
    else this.#free++;
  }
}
