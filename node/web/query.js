// The hooks that load a view's data. No result outlives its component, so a view that opens always reads the ledger.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { isTransient } from "./api.js";
import { mayBeStale, wasDownSince, wasLateSince } from "./cluster.js";

const PAUSE_MS = 2000;
const IDLE_FACTOR = 10;

/**
 * Call `load` whenever `name` changes, and return `{data, problem, isLoading, retry}`. The previous result stays visible while loading.
 *
 * The query is repeated in the background after `version` changes, after a transient error, and after a local read.
 * If a repetition fails, `data` stays alongside the `problem`, so that the view keeps its dialogs and their input.
 * The data is dropped if the node reports that it is forbidden or does not exist.
 */
export function useLiveQuery(name, version, load) {
  const [state, setState] = useState({ name });
  const [attempt, setAttempt] = useState(0);
  const loadedVersion = useRef(version);
  const retry = () => setAttempt((last) => last + 1);
  const timed = useRepeat(version !== loadedVersion.current || isTransient(state.problem) || (state.data?.isStale && !mayBeStale()), retry);
  useEffect(() => {
    let isCurrent = true;
    const keepsData = (last, problem) => last.name === name && ![403, 404].includes(problem?.status);
    const settle = (next) => isCurrent && setState((last) => ({ name, data: keepsData(last, next.problem) ? last.data : undefined, ...next }));
    loadedVersion.current = version;
    timed(load).then((data) => settle({ data }), (problem) => settle({ problem }));
    return () => {
      isCurrent = false;
    };
  }, [name, attempt]);
  return { ...state, isLoading: state.name !== name || (!state.problem && state.data === undefined), retry };
}

/** Like `useLiveQuery`, for a result that does not follow the ledger's changes. */
export const useQuery = (name, load) => useLiveQuery(name, null, load);

/**
 * Call `repeat` after a pause while `isOutdated` is true. Returns a function that runs a load and measures it.
 *
 * A slow load gets a longer pause, so an open page keeps the node busy for at most a tenth of the time. A load that waited for an
 * outage or a single stall was no work for the node, and gets the shortest pause. A node that is late again is overloaded.
 */
export function useRepeat(isOutdated, repeat) {
  const last = useRef({ start: 0, end: Infinity });
  const wasLateBefore = useRef(false);
  // This effect runs after each poll of the cluster status.
  useEffect(() => {
    const { start, end } = last.current;
    const hasWaited = wasDownSince(start) || (wasLateSince(start) && !wasLateBefore.current);
    const pause = hasWaited ? PAUSE_MS : Math.max(PAUSE_MS, IDLE_FACTOR * (end - start));
    if (!isOutdated || performance.now() < end + pause) return;
    wasLateBefore.current = wasLateSince(start);
    last.current = { start, end: Infinity };
    repeat();
  });
  return async (load) => {
    const times = { start: performance.now(), end: Infinity };
    last.current = times;
    try {
      return await load();
    } finally {
      times.end = performance.now();
    }
  };
}
