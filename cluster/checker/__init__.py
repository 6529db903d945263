"""The checks of client histories, and the models and audits of the chain's rules."""
