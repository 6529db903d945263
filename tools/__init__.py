"""Developer tools: environment setup, checks and benchmarks. The product does not import them."""
