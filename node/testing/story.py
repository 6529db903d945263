"""Describes a run of `explore` in the application's terms: its calls, ids, amounts and faults."""

import inspect
import re
import reprlib
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from bitnexus.node.client.calls.arguments import LEDGER_PATH
from bitnexus.node.client.errors import LedgerClientError, UsageError
from bitnexus.node.client.policy.messages import Request, Response
from bitnexus.node.protocol.input.identifiers import id_to_uuid
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX, ProblemKind
from bitnexus.node.testing.choices import ERRORS, Fault
from bitnexus.node.testing.transport import is_write

_FAULT_TEXTS: Final = {
    Fault.UNAVAILABLE: "the ledger is unavailable",
    Fault.LOST_RESPONSE: "the response is lost, so the outcome is unknown",
    Fault.LOST_REQUEST: "the request is lost, so the outcome is unknown",
    Fault.PARTIAL_BATCH: "only the first half is recorded, and the other outcomes are unknown",
    Fault.CRASH_BEFORE: "the worker crashes before it sends the request",
    Fault.CRASH_AFTER: "the worker crashes before it reads the response",
}
_LATE_TEXTS: Final = {
    Fault.LOST_REQUEST: "the request is delayed, so the outcome is unknown",
    Fault.CRASH_BEFORE: "the worker crashes while the request is in flight",
}
_REFUSED_TEXT: Final = "the service refuses the call"
_POINT_TEXT: Final = "the worker crashes"
CRASH_ADVICE: Final = (
    "A crash skips `except Exception`, and leaves the worker's connections open. Close them, roll "
    "back and release locks with `with` or `finally`."
)
_ASYNC_ROUTE: Final = (
    "An `async def` route that awaits the ledger needs an `async def` test. Instead of "
    "`TestClient`, use `httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=...)`."
)
_BUGS: Final = AssertionError, NameError, AttributeError, TypeError, LookupError, LedgerClientError
"""A report never suggests a retry after these errors, because the retry could hide a bug."""
_SHOWN_FIELDS: Final = (
    *("original", "account", "user_id", "kind", "prefix", "match", "from", "sources", "to"),
    *("amount", "up_to", "hold_s", "frozen", "through", "reference", "key", "id"),
)
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_MAX_STEPS: Final = 40
_MAX_ITEMS: Final = 4
_SEARCH_MODULE: Final = f"{__package__}.explore"
_REPR: Final = reprlib.Repr()
_REPR.maxstring = _REPR.maxother = 60


@dataclass(eq=False)
class Step:
    """A job's ledger call, wrapped call or point, and its fault."""

    job: int
    line: str
    name: str
    fault: Fault | None = None
    is_point: bool = False
    arguments: str = ""
    result: str = ""

    @property
    def place(self) -> str:
        """The step's name and line."""
        name = f"the point {self.name!r}" if self.is_point else f"{self.name}()"
        return f"{name} at {self.line}" if self.line else name


@dataclass(eq=False, kw_only=True)
class CallStep(Step):
    """A job's request, and the node's response if the node received the request."""

    request: Request
    response: Response | None = None
    is_late: bool = False


class Story:
    """The steps of one run. A call is formatted only if the run fails."""

    def __init__(self) -> None:
        self.job_names: list[str] = []
        self.requests: list[Request] = []
        """All requests, including those outside jobs. They reveal the text of each id."""
        self.steps: list[Step | str] = []
        self.has_crashed = False
        self.may_skip_rollback = False
        self._retry_advice = ""

    def add_ending(self, job: int, error: BaseException | None, *, must_restart: bool) -> None:
        """Record the end of one attempt at a job."""
        if error is None:
            ending = "runs again" if must_restart else "returns"
        else:
            name = type(error).__name__
            ending = f"raises {name} and runs again" if must_restart else f"raises {name}"
            if not must_restart and isinstance(error, Exception) and not isinstance(error, _BUGS):
                self._retry_advice = (
                    f"`run.job` does not retry {name}. If your queue or client retries it on "
                    "purpose, name it in `retry_on`."
                )
        self.add_event(job, ending)

    def note_crash(self, error: BaseException | None) -> None:
        """Record a crash, and whether it may have skipped `except Exception: rollback()`."""
        self.has_crashed = True
        for frame, _ in traceback.walk_tb(error.__traceback__ if error else None):
            names = set(frame.f_code.co_names)
            if _is_application(frame) and "Exception" in names and names & {"rollback", "release"}:
                self.may_skip_rollback = True

    def note_result(self, result: object) -> None:
        """Record whether a job has returned an HTTP response with a server error."""
        status = inspect.getattr_static(result, "status_code", None)
        if isinstance(status, int) and status in range(500, 600):
            self._retry_advice = (
                f"A job returned the status {status}, so it did not run again. If your client "
                "retries, call `raise_for_status()` in the job, and name its error in `retry_on`."
            )

    def retry_advice(self) -> str:
        """Return the next step if a job may have converted an injected error."""
        has_error = any(isinstance(step, Step) and step.fault in ERRORS for step in self.steps)
        return self._retry_advice if has_error else ""

    def add_event(self, job: int, event: str) -> None:
        """Record a sentence whose subject is a job."""
        name = self.job_names[job - 1]
        subject = f"Job {job}" if name == "<lambda>" else f"Job {job} ({name})"
        self.steps.append(f"{subject} {event}.")

    def add_arrival(self, step: CallStep, response: Response) -> None:
        """Record that the request of an earlier step has reached the node."""
        step.is_late = True
        number = self.steps.index(step) + 1
        self.steps.append(f"The request of step {number} arrives late -> {_result(response)}")

    def has_calls(self) -> bool:
        """Return True if a job has called the ledger or a wrapped fake, or has passed a point."""
        return any(isinstance(step, Step) for step in self.steps)

    def format(self) -> str:
        """Return the numbered steps. A long story loses its middle."""
        lines = [f"{number:4}. {self._format(step)}" for number, step in enumerate(self.steps, 1)]
        if len(lines) > _MAX_STEPS:
            lines[_MAX_STEPS // 2 : -_MAX_STEPS // 4] = ["      ..."]
        texts = dict(pair for request in self.requests for pair in _text_ids(request))
        return _UUID.sub(lambda uuid: texts.get(uuid[0], f"...{uuid[0][-6:]}"), "\n".join(lines))

    def _format(self, step: Step | str) -> str:
        if isinstance(step, str):
            return step
        if isinstance(step, CallStep):
            text = _format_call(step)
            texts = _FAULT_TEXTS | _LATE_TEXTS if step.is_late else _FAULT_TEXTS
        elif step.is_point:
            text = f"Point {step.name!r}"
            texts = {Fault.CRASH_AFTER: _POINT_TEXT}
        else:
            text = " -> ".join(filter(None, [f"{step.name}({step.arguments})", step.result]))
            texts = _FAULT_TEXTS | {Fault.UNAVAILABLE: _REFUSED_TEXT}
        origin = [f"job {step.job}"] if len(self.job_names) > 1 else []
        if step.line:
            origin.append(step.line)
        if origin:
            text += f"  [{', '.join(origin)}]"
        if step.fault is not None:
            text += f"\n      FAULT: {texts[step.fault]}"
        return text


def application_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the application's frames between `frame` and `explore`, innermost first."""
    while frame is not None:
        if frame.f_globals.get("__name__") == _SEARCH_MODULE and frame.f_code.co_name != "point":
            return
        if _is_application(frame):
            yield frame
        frame = frame.f_back


def calling_line(frame: FrameType | None, depth: int) -> str:
    """Return the file and line of the application's `depth` innermost frames, if it has any."""
    return " from ".join(
        f"{Path(caller.f_code.co_filename).name}:{caller.f_lineno}"
        for caller in islice(application_frames(frame), depth)
    )


def format_arguments(args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Return the arguments of a wrapped call, with long values shortened."""
    named = [f"{name}={format_value(value)}" for name, value in kwargs.items()]
    return ", ".join([*map(format_value, args), *named])


def format_value(value: object) -> str:
    """Return a short `repr` of a value."""
    return _REPR.repr(value)


def describe_error(error: BaseException | None, stop_reason: str) -> str:
    """Return the application's line at which a run ended, and the reason or the error."""
    if error is None:
        return stop_reason
    first_line = f"{type(error).__name__}: {error}".partition("\n")[0]
    text = stop_reason or first_line.removesuffix(": ")
    frames = list(traceback.walk_tb(error.__traceback__))
    is_route = any(at.f_globals.get("__name__") == "starlette.testclient" for at, _ in frames)
    if is_route and isinstance(error, TypeError | UsageError) and re.search("await|loop", text):
        text = _ASYNC_ROUTE
    frames = [pair for pair in frames if _is_application(pair[0])]
    return "".join([*traceback.StackSummary.extract(frames[-1:]).format(), text])


def _is_application(frame: FrameType) -> bool:
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    path = frame.f_code.co_filename
    if path.startswith("<"):  # generated code, as in SQLAlchemy
        path = str(getattr(sys.modules.get(package), "__file__", ""))
    is_library = package in sys.stdlib_module_names or "site-packages" in path
    return package != "bitnexus" and not is_library


def _format_call(step: CallStep) -> str:
    text = f"{step.name}({_request_arguments(step.request)})"
    if step.name == "submit_prepared" and step.request.method == "GET":
        text = f"submit_prepared checks the signatures for {_request_arguments(step.request)}"
    if step.request.method != "GET" and not is_write(step.request):
        text += " as a dry run"
    if step.response is not None:
        text += f" -> {_result(step.response)}"
    return text


def _text_ids(request: Request) -> Iterator[tuple[str, str]]:
    """Yield the UUID and the text of each text id that a request writes."""
    body = msgspec.json.decode(request.body or b"{}")
    items = body.get("operations", ())
    listed = [member for item in items for member in item.get("atomic", [item])]
    members = [fields for member in listed for fields in member.values()]
    for fields in (body, *body.get("transfers", ()), *members):
        if "id" in fields and not _UUID.fullmatch(fields["id"]):
            yield str(id_to_uuid(fields["id"])), fields["id"]


def _request_arguments(request: Request) -> str:
    _, *segments = request.path.removeprefix(LEDGER_PATH).split("/")
    body: Any = msgspec.json.decode(request.body) if request.body else request.parameters
    if "operations" in body:
        return _operations(body["operations"])
    if items := body.get("transfers") or body.get("transactions"):
        return _listed([f"({_arguments(fields)})" for fields in items])
    subject = (
        repr(unquote(segments[0])) if segments and request.path.startswith(LEDGER_PATH) else ""
    )
    return ", ".join(filter(None, [subject, _arguments(body)]))


def _operations(items: list[dict[str, Any]]) -> str:
    texts = [
        f"{kind}({_operations(value) if kind == 'atomic' else _arguments(value)})"
        for item in items
        for kind, value in item.items()
    ]
    return _listed(texts)


def _arguments(fields: dict[str, Any]) -> str:
    if fields.keys() >= {"from", "to", "amount", "currency"}:
        money = f"{fields['amount']} {fields['currency']} from {fields['from']} to {fields['to']}"
        rest = {name: fields[name] for name in fields.keys() - {"from", "to", "amount"}}
        return f"{money}, {_arguments(rest)}"
    named = [f"{name}={fields[name]!r}" for name in _SHOWN_FIELDS if fields.get(name)]
    match fields.get("postings", []):
        case [debit, credit] if debit["amount"] == f"-{credit['amount']}":
            money = f"{credit['amount']} {credit['currency']}"
            moved = [f"{money} from {debit['account']} to {credit['account']}"]
        case postings:
            moved = [f"{posting['account']} {posting['amount']}" for posting in postings]
    return ", ".join(moved + named)


def _result(response: Response) -> str:
    try:
        content = msgspec.json.decode(response.content)
    except msgspec.DecodeError:  # a signed head is text
        return "ok"
    if "idempotent-replayed" in response.headers:
        return f"{_outcome(content)} (already recorded)"
    return _outcome(content)


def _outcome(content: dict[str, Any]) -> str:
    if items := content.get("results") or content.get("receipts"):
        return _listed([_outcome(item) for item in items])
    if content.get("reason"):
        return f"declined: {content['reason']}"
    if "title" in (problem := content.get("problem", content)):
        is_conflict = problem["type"] == TYPE_PREFIX + ProblemKind.CONFLICT
        return "conflict" if is_conflict else str(problem["title"]).lower()
    if "balance" in content:
        return f"balance {content['balance']}, available {content['available']}"
    for field in ("transfers", "entries", "accounts", "transactions"):
        if isinstance(content.get(field), list):
            return f"{len(content[field])} found"
    return str(content.get("status", "ok"))


def _listed(items: list[str]) -> str:
    if len(items) > _MAX_ITEMS:
        items = [*items[: _MAX_ITEMS - 1], f"and {len(items) - _MAX_ITEMS + 1} more"]
    return ", ".join(items)
