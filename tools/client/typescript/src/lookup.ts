// Resolves host names. By default, Node.js runs only two lookups at a time and cannot interrupt them, so the lookups of one dead
// name would block the other nodes' names and the application's own lookups.
import * as dns from "node:dns";
import type { LookupFunction } from "node:net";

type Result = Parameters<Parameters<LookupFunction>[2]>;

const inFlight = new Map<string, Promise<Result>>();

/** Works like `dns.lookup`, but all clients of the process share one lookup in flight for each name. */
export const sharedLookup: LookupFunction = (host, options, callback) => {
  const key = JSON.stringify([host, options]);
  const lookup = inFlight.get(key) ?? new Promise<Result>((resolve) => dns.lookup(host, options, (...result) => resolve(result))).finally(() => inFlight.delete(key));
  inFlight.set(key, lookup);
  lookup.then((result) => callback(...result), (error) => callback(error, []));
};
