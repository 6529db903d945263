"""LMDB support: opening and growing environments safely, and checking their pages."""
