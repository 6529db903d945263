"""Developer tools: environment setup, checks and sample data. The product does not import them."""
