// The certificate authorities that a client trusts, which it reloads after a rotation.
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { UsageError } from "./errors.js";

export class TrustStore {
  /** The certificates as PEM text, or undefined for the default CAs. */
  ca?: string;
  readonly #path?: string;

  constructor(ca?: string, file?: string) {
    if (ca !== undefined && file !== undefined) throw new UsageError("ca_file: set either ca or ca_file");
    if (ca?.includes("-----BEGIN ") === false) throw new UsageError("ca: must be PEM text. Pass a path as ca_file");
    try {
      this.ca = file === undefined ? ca : readPem((this.#path = resolve(file)));
    } catch (cause) {
      throw new UsageError(`ca_file: ${(cause as Error).message}`, { cause });
    }
  }

  reload(): void {
    try {
      if (this.#path) this.ca = readPem(this.#path);
    } catch {
      // The file may be in the middle of an update. The current CAs stay, and the call reports its certificate error.
    }
  }
}

function readPem(path: string): string {
  const text = readFileSync(path, "utf8");
  if (!/-----END .*CERTIFICATE-----/.test(text)) throw new Error(`${path} contains no PEM certificate`);
  return text;
}
