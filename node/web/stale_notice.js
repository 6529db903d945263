// The warning shown when this node's data may be stale, with links to the other nodes.

import { html } from "./html.js";
import { mayBeStale, pageOf, recordingOf, verdictOf } from "./cluster.js";
import { Link, StatusIcon } from "./components.js";
import { number } from "./format.js";

/** The banner above every view except the health view, which shows the same warning in its heading. */
export function StaleNotice({ clusterState }) {
  if (clusterState.cluster === null ? !clusterState.isUnreachable : !mayBeStale(clusterState)) return null;
  return html`
    <aside class="note bad cut-off" aria-label="Data may be out of date"><${StatusIcon} tone="bad" />
      <div><p><b>${verdictOf(clusterState).text}.</b> ${recordingOf(clusterState)}</p>${clusterState.cluster && html`<${OtherNodes} cluster=${clusterState.cluster} />`}</div>
    </aside>`;
}

/** The last applied block, and links to the current view on the other nodes (reachable nodes first). */
export function OtherNodes({ cluster }) {
  const isLost = (member) => member.state === "silent";
  const others = cluster.members.filter((member) => member.name !== cluster.node).sort((one, two) => isLost(one) - isLost(two));
  return html`
    <p>This data is as of <${Link} to="#block/${cluster.applied_index}">block ${number(cluster.applied_index)}<//>${" "}and may be out of date.</p>
    ${others.length > 0 && html`<p>Open this page on another node:${others.map((member, place) => html`${place > 0 ? ", " : " "}
      <a href=${pageOf(member)}>${member.name}</a>${isLost(member) && " (unreachable)"}`)}</p>`}`;
}
