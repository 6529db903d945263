// Polls the node for the cluster status once per second while the page is visible.

import { useEffect, useState } from "./vendor/preact.js";
import { fetchJson } from "./api.js";
import { clock, duration } from "./format.js";

const POLL_MS = 1000;
/** After this wait for a response, the last status no longer counts as current. */
const LATE_MS = 2000;
const TONES = new Map([["healthy", "good"], ["degraded", "warn"], ["down", "bad"]]);
const listeners = new Set();
const NO_STATUS = { cluster: null, updatedAt: null, isUnreachable: false, isLate: false };
let state = NO_STATUS;
let downAt = -Infinity;
let lateAt = -Infinity;
let activePoll = null;

/** Return the latest `{cluster, updatedAt, isUnreachable, isLate}` and re-render when it changes. */
export function useCluster() {
  const [clusterState, setClusterState] = useState(state);
  useEffect(() => {
    listeners.add(setClusterState);
    setClusterState(state);
    return () => listeners.delete(setClusterState);
  }, []);
  return clusterState;
}

/** Fetch the cluster status now and then once per second until `stopPolling` is called. */
export async function startPolling() {
  const own = {};
  activePoll = own;
  await refresh(own);
  poll(own);
}

export function stopPolling() {
  activePoll = null;
  publish(NO_STATUS);
}

async function poll(own) {
  while (activePoll === own) {
    await pause();
    if (activePoll === own && !document.hidden) await refresh(own);
  }
}

/** Return the cluster health as `{tone, text}`. */
export function verdictOf({ cluster, updatedAt, isUnreachable, isLate }) {
  if (isUnreachable) {
    const name = cluster?.node ?? "This node";
    const since = updatedAt === null ? "" : duration((Date.now() - updatedAt) / 1000);
    return { tone: "bad", text: `${name} is unreachable${since && ` (last response ${since} ago)`}` };
  }
  if (cluster === null) return { tone: "idle", text: "Connecting…" };
  if (isLate) return { tone: "warn", text: `Waiting for ${cluster.node} (last response at ${clock(updatedAt)})` };
  return { tone: TONES.get(cluster.verdict.state) ?? "warn", text: cluster.verdict.text };
}

/** Return a sentence that states whether this node can record transactions. */
export function recordingOf({ cluster, isUnreachable, isLate }) {
  if (isUnreachable || cluster === null) return "Nothing can be recorded through this node.";
  if (isLate) return "It is unknown whether recording works.";
  if (cluster.leader === null || cluster.verdict.state === "down") return "Recording has stopped at this node.";
  return cluster.verdict.state === "degraded" ? "Recording still works." : "Recording works.";
}

/** True if this node's data may be stale: it is unreachable, or has no quorum or no leader. */
export const mayBeStale = (clusterState = state) =>
  clusterState.isUnreachable || (clusterState.cluster !== null && (clusterState.cluster.leader === null || clusterState.cluster.verdict.state === "down"));

/** True if this node was unreachable or without a leader at any time since `time`, a value of `performance.now()`. */
export const wasDownSince = (time) => downAt >= time;

/** True if this node's status was late at any time since `time`. */
export const wasLateSince = (time) => lateAt >= time;

/** Return the name of the current member with this public key, or null. */
export const nameOf = (cluster, key) => cluster?.members.find((member) => member.public_key === key)?.name ?? null;

/** Return the URL of the current view on another member. */
export function pageOf(member) {
  const [, host, port] = member.http.match(/^(.*):(\d+)$/);
  const isAnywhere = host === "0.0.0.0" || host === "[::]";
  return `${location.protocol}//${isAnywhere ? location.hostname : host}:${port}/${location.hash}`;
}

async function refresh(own) {
  const update = (changes) => activePoll === own && publish({ ...state, ...changes });
  const late = setTimeout(() => update({ isLate: true }), LATE_MS);
  try {
    update({ ...NO_STATUS, cluster: await fetchJson("api/v1/cluster"), updatedAt: Date.now() });
  } catch {
    update({ isUnreachable: true });
  }
  clearTimeout(late);
}

function publish(next) {
  if (state.isLate) lateAt = performance.now();
  if (mayBeStale(state) || mayBeStale(next)) downAt = performance.now();
  state = next;
  for (const listener of listeners) listener(state);
}

function pause() {
  return new Promise((resolve) => {
    const end = () => {
      removeEventListener("visibilitychange", end, true);
      clearTimeout(due);
      resolve();
    };
    const due = setTimeout(end, POLL_MS);
    addEventListener("visibilitychange", end, true);
  });
}
