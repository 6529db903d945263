// Follows the cursor of a search that the node limits per request, so that its pages can be short or empty.

import { useEffect, useState } from "./vendor/preact.js";
import { isTransient } from "./api.js";
import { useRepeat } from "./query.js";
import { useVisitState } from "./router.js";

/**
 * Collect the list `field` of the pages that `read(after)` returns, while the component is mounted.
 *
 * The scan pauses after `rows` further rows or after `requests` requests, and `resume` is then a function that continues it.
 * `stop` pauses it at once, and `finish` continues it to the end. After a transient error, the scan resumes automatically.
 * After Back, it continues until it has as many rows as the user had loaded. `name` distinguishes the scans of a page.
 */
export function useScan(field, read, { rows: wanted, requests = Infinity, name = "" }) {
  const [restoredRows, saveRowCount] = useVisitState(`scan ${field} ${name}`, 0);
  const [state, setState] = useState({ rows: [], next: undefined, isBusy: true });
  const [round, setRound] = useState({ wanted, restoredRows });
  const timed = useRepeat(isTransient(state.problem), () => setRound({ wanted }));
  useEffect(() => {
    let isCurrent = true;
    let { rows, next } = state;
    const needsMore = (sent) => rows.length < round.restoredRows || (sent < requests && rows.length < state.rows.length + round.wanted);
    const scan = async () => {
      for (let sent = 0; isCurrent && next !== null && needsMore(sent); sent += 1) {
        setState({ rows, next, isBusy: true });
        const page = await timed(() => read(next));
        [rows, next] = [[...rows, ...page[field]], page.next];
        if (isCurrent && round.isResumed) saveRowCount(rows.length);
      }
    };
    const settle = (problem) => isCurrent && setState({ rows, next, problem });
    scan().then(settle, settle);
    return () => {
      isCurrent = false;
    };
  }, [round]);
  const isDone = state.next === null;
  const resume = !isDone && !state.isBusy && (() => setRound({ wanted, isResumed: true }));
  return { ...state, isDone, resume, stop: () => setRound({ wanted: 0 }), finish: () => setRound({ wanted: Infinity }) };
}
