"""The marketplace's internal HTTP service. Run `python web.py PORT`."""

import os
import sys
from collections.abc import Iterable
from wsgiref.simple_server import make_server
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

import msgspec
from marketplace import Marketplace, Request
from standardwebhooks import Webhook, WebhookVerificationError

from bitnexus import Ledger, UnavailableError, UnknownOutcomeError


def create_app(market: Marketplace, webhook: Webhook) -> WSGIApplication:
    """Serve `PUT /requests/ID` and `POST /webhooks`."""

    def respond(environ: WSGIEnvironment) -> tuple[str, str]:
        body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        match environ["REQUEST_METHOD"], environ["PATH_INFO"].split("/")[1:]:
            case "PUT", ["requests", request_id] if request_id:
                outcome = market.handle(request_id, msgspec.json.decode(body, type=Request))
                return "200 OK" if outcome == "ok" else "409 Conflict", outcome
            case "POST", ["webhooks"]:
                headers = {
                    f"webhook-{name}": environ.get(f"HTTP_WEBHOOK_{name.upper()}", "")
                    for name in ("id", "timestamp", "signature")
                }
                market.on_webhook(webhook.verify(body, headers))
                return "200 OK", "ok"
        return "404 Not Found", "not found"

    def app(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        try:
            status, text = respond(environ)
        except (msgspec.DecodeError, WebhookVerificationError) as error:
            status, text = "400 Bad Request", str(error)
        except UnavailableError, UnknownOutcomeError:
            status, text = "503 Service Unavailable", "pending: repeat this request"
        start_response(status, [("Content-Type", "text/plain; charset=utf-8")])
        return [f"{text}\n".encode()]

    return app


if __name__ == "__main__":
    market = Marketplace(Ledger(), "market.db")
    market.recover()
    app = create_app(market, Webhook(os.environ["BITNEXUS_WEBHOOK_SECRET"]))
    with make_server("127.0.0.1", int(sys.argv[1]), app) as server:
        print(f"listening on http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()
