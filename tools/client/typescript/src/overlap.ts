// Overlaps the attempts of a call that has only one address. Silence there can mean a slow call, which needs one long attempt, or
// a frozen node behind a load balancer, which needs a new connection.
import { Exchange } from "./http.js";
import { Failure } from "./problems.js";

export interface Overlap<T> {
  attempt(exchange: Exchange): Promise<T>;
  /** Returns the delay before the next attempt, which is infinite if no attempt must follow. */
  delayMs(failure?: Failure): number;
}

/** Starts attempts until one has a final response, or until all have failed. Settles only after every attempt has ended. */
export async function overlap<T>({ attempt, delayMs }: Overlap<T>): Promise<T> {
  const open = new Map<Exchange, Promise<T>>();
  let timer: NodeJS.Timeout | undefined;
  let countedBytes = 0;
  try {
    return await new Promise<T>((resolve, reject) => {
      const schedule = (ms: number) => {
        clearTimeout(timer);
        if (ms < Infinity) timer = setTimeout(next, ms);
      };
      const start = async (exchange: Exchange) => {
        const response = attempt(exchange);
        open.set(exchange, response);
        try {
          resolve(await response.finally(() => open.delete(exchange)));
        } catch (error) {
          if (error instanceof Failure && open.size > 0) schedule(delayMs(error));
          else reject(error);
        }
      };
      const next = () => {
        const receivedBytes = [...open.keys()].reduce((sum, exchange) => sum + exchange.receivedBytes, 0);
        if (receivedBytes <= countedBytes) void start(new Exchange());
        countedBytes = receivedBytes;
        schedule(delayMs());
      };
      next();
    });
  } finally {
    const losers = [...open];
    open.clear();
    clearTimeout(timer);
    for (const [exchange] of losers) exchange.cancel();
    await Promise.allSettled(losers.map(([, response]) => response));
  }
}
