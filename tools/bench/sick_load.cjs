// The TypeScript clients of `tools.bench.sick`, with the output of sick_load.py: `node sick_load.cjs PACKAGE URL...`.
const { randomUUID } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");

const [compiled, ...urls] = process.argv.slice(2);
const { Ledger } = require(compiled);

async function work() {
  const ledger = new Ledger({ urls });
  for (;;) {
    const transfer = { id: randomUUID(), from: "bank", to: "shop", amount: "1.00", currency: "EUR" };
    const outcome = await ledger.transfer(transfer, { signal: AbortSignal.timeout(2000) }).then(() => "ok", () => "failed");
    console.log(`${Date.now() / 1000} ${outcome}`);
    await sleep(20);
  }
}

for (let worker = 0; worker < 4; worker++) work();
