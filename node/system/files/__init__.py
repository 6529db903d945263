"""File helpers: directory locks, atomic writes and text decoding."""
