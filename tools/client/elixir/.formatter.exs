[inputs: ["{mix,.formatter}.exs", "lib/**/*.ex"], subdirectories: ["bitnexus_ledger"]]
