"""Tools for whole clusters: supervisor, setup, fault injection, simulation and benchmarks."""

if "." not in __name__:  # imported from a checkout under its pre-0.2 name
    from bitnexus.old_names import adopt

    adopt(__name__)
