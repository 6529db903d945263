// Plays the failover scenarios of one JSON file, and writes the results of their steps to a second file.
import { readFileSync, writeFileSync } from "node:fs";
import { Cluster, type Step } from "./virtual_cluster.js";

async function main(input: string, output: string) {
  const table: Record<string, [addresses: number, steps: Step[]]> = JSON.parse(readFileSync(input, "utf8"));
  const results: Record<string, object[]> = {};
  for (const [name, [addresses, steps]] of Object.entries(table)) {
    const cluster = new Cluster(addresses);
    for (const step of steps) (results[name] ??= []).push(await cluster.play(step));
  }
  writeFileSync(output, JSON.stringify(results));
}

void main(process.argv[2], process.argv[3]);
