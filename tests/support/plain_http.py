"""The URLs to which each client may send a token. The tests never connect to them."""

TAKES_TOKEN = {
    "http://127.0.0.1:1": True,
    "http://127.8.9.10:1": True,
    "http://LOCALHOST:1": True,
    "http://[::1]:1": True,
    "https://ledger.invalid": True,
    "http://ledger.invalid": False,
    "http://192.0.2.1:1": False,
    "http://[2001:db8::1]:1": False,
    "http://127.0.0.1.invalid": False,
    "http://localhost.invalid": False,
}
