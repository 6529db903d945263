// Warns that a read has selected days by recording time, although the booking dates may give other figures.

/** Emits a process warning if the response to the request for `path` has a notice. */
export function warnOfNotice(path: string, notice: unknown): void {
  if (typeof notice !== "string") return;
  process.emitWarning(`GET ${path} selected by recording time. ${notice}`, { code: "BITNEXUS_RECORDING_TIME" });
}
