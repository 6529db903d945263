"""Fault injection against real processes, and checks of the recorded client history."""
