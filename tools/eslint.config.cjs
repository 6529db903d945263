// ESLint's recommended rules for all JavaScript and TypeScript files. CommonJS finds the packages on NODE_PATH.
const js = require("@eslint/js");
const globals = require("globals");
const typescript = require("typescript-eslint");

// These files predate the linter. Do not add to the list.
const exempt = [
  "docs/examples/sign.mjs",
  ...[
    "account", "account_actions", "account_forms", "account_proof", "account_statement", "accounts",
    "actions", "api", "balance_chart", "block", "booking_dates", "chain", "cluster", "components",
    "csv", "decision_parts", "declines", "draft", "fields", "format", "head_check", "header",
    "health", "history", "html", "latest_blocks", "live_list", "money", "month_end", "overview",
    "page", "page_proofs", "period", "period_lock", "printable", "proof", "proof_check", "record",
    "remainders", "router", "scan", "search", "search_results", "sign_in", "stale_notice",
    "statement", "steps", "story", "transaction", "transfer", "transfer_actions", "transfers",
    "tree", "user",
  ].map((name) => `node/web/${name}.js`),
];

module.exports = [
  { ignores: [...exempt, "node/web/vendor/", ".*/", "build/", "**/dist/", "data/", "chaos-*/"] },
  js.configs.recommended,
  ...typescript.configs.recommended.map((config) => ({ ...config, files: ["**/*.ts", "**/*.mts"] })),
  { files: ["node/web/**/*.js"], languageOptions: { globals: globals.browser } },
  { ignores: ["node/web/**"], languageOptions: { globals: globals.node } },
];
