// Supports the AbortSignal of Node.js and that of another implementation, such as jsdom.
import { setMaxListeners } from "node:events";

export function isSignal(value: unknown): boolean {
  const signal = value as Partial<AbortSignal> | undefined;
  return [signal?.addEventListener, signal?.removeEventListener, signal?.throwIfAborted].every((method) => typeof method === "function");
}

/** Adds a listener without the warning about leaks, because any number of calls can share a signal. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): void {
  if (!signal) return;
  try {
    setMaxListeners(0, signal);
  } catch {
    // Node.js rejects the signal of another implementation, which has no such warning.
  }
  signal.addEventListener("abort", listener);
}
