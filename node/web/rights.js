// The rights of the signed-in token, and the views that they open. The node enforces the rights, and the explorer offers only what it allows.

import { readAddress } from "./router.js";

let signedIn = null;

/** Return whether a token may move money and open accounts. */
export const mayPay = (access) => access.may.includes("pay") || access.may.includes("transfer");

/** Return whether a token may override floors, ceilings and freezes. */
export const mayForce = (access) => mayPay(access) && access.may.includes("force");

/** Return whether a token may remove a floor or set a negative floor, which creates money. */
export const mayOmitFloor = ({ may }) => may.includes("manage") || (may.includes("transfer") && may.includes("administer"));

/** Return whether an account is in a token's scope. A pattern is a name, or a prefix with a final `*`. */
export const isInScope = ({ users }, name) => users.length === 0 || users.some((pattern) => (pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : name === pattern));

export const mayRead = (access) => access.may.includes("read");

/** Return whether a token may read blocks and the cluster's own records. */
export const mayReadAll = (access) => mayRead(access) && access.users.length === 0;

const mayReadName = (access, name) => mayRead(access) && isInScope(access, name ?? "");
const always = () => true;
/** Every other view requires the right `read`. */
const RULES = new Map([
  ["overview", always], ["health", always], ["block", mayReadAll],
  ["account", mayReadName], ["account-statement", mayReadName], ["user", mayReadName], ["statement", mayReadName],
  ["open-account", (access) => mayPay(access) || access.may.includes("manage")],
  ["new-transfer", mayPay],
  ["record", (access) => access.may.includes("record")],
]);

/** Set the rights that `mayOpen` applies. Null means that they are unknown. */
export function setSignedIn(access) {
  signedIn = access;
}

/** Return whether the signed-in token may open the view at a URL fragment. Unknown rights open nothing. */
export function mayOpen(address) {
  const { view, subject } = readAddress(address);
  return signedIn !== null && (RULES.get(view) ?? mayRead)(signedIn, subject);
}
