// Warns that a read has selected days by recording time, although the booking dates may give other figures.

const warned = new WeakSet<object>();

/** Emits a process warning for the first notice that `client` receives. It omits the notice, which contains an account's balance. */
export function warnOfNotice(client: object, notice: unknown): void {
  if (typeof notice !== "string" || warned.has(client)) return;
  warned.add(client);
  process.emitWarning(
    "A day was selected by recording time, and the figures by booking date may differ. " +
      'To select by booking date, pass by: "date". This client emits this warning once.',
    { code: "BITNEXUS_RECORDING_TIME" },
  );
}
