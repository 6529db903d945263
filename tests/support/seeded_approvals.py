"""Seeded holds, increases, key changes and groups, with the marks that a model expects.

The model knows the requests. It takes only the verdicts and the postings from the ledger.
"""

from collections import Counter
from contextlib import ExitStack, suppress
from random import Random

from bitnexus import DeclinedError, FileSigner
from tests.support.approval_cases import Case, postings


def seeded_cases(served, directory, seed, rounds):
    signers = [FileSigner.create(directory / f"{seed}-{number}.pem") for number in range(3)]
    with ExitStack() as stack:
        choices = ([], signers[:1], signers[1:], signers, signers)
        clients = [stack.enter_context(served.ledger(signer=chosen or None)) for chosen in choices]
        model = _Model(seed, [signer.public_key for signer in signers], clients[0])
        for _ in range(rounds):
            client, chosen = model.random.choice(list(zip(clients, choices, strict=True)))
            with suppress(DeclinedError):
                model.send(client, sorted(signer.public_key for signer in chosen))
    return model.cases


class _Model:
    def __init__(self, seed, public_keys, clerk):
        self.random = Random(seed)
        self.cases = []
        self._public_keys = public_keys
        self._names = [f"seed-{seed}-{number}" for number in range(4)]
        initial = [], [], public_keys[:1], sorted(public_keys)
        self._keys = dict(zip(self._names, initial, strict=True))
        self._floors = dict.fromkeys(self._names, -1000)
        self._steps = {}
        """The hold and its increases, as (signers, the keys of each payer, changed accounts)."""
        self._holds = []
        self._payments = []
        for name, keys in self._keys.items():
            keyed = {"keys": keys, "threshold": 1} if keys else {}
            clerk.open_account(name, currency="EUR", floor=-1000, **keyed)

    def send(self, client, signed):
        """Send a group or a batch, and derive the marks of its accepted entries."""
        is_group = self.random.random() < 0.5
        with client.atomic() if is_group else client.batch() as requests:
            changes = [self._request(requests) for _ in range(self.random.randint(2, 3))]
        changed = []
        for change, result in zip(changes, requests.results, strict=True):
            if isinstance(result, DeclinedError) or getattr(result, "reason", None):
                continue
            if change is None:
                self._move(result, signed, changed if is_group else [])
            elif self._update(*change) and change[0] not in changed:
                changed.append(change[0])  # the steps of the group share this list

    def _request(self, requests):
        """Add a random request. Return the account and the fields of an update."""
        random = self.random
        first, second, third = random.sample(self._names, 3)
        kind = random.choice(("pay", "hold", "refund", *("update", "increase", "capture") * 2))
        if kind == "update":
            keys = sorted(random.sample(self._public_keys, random.randint(0, 2)))
            floor = {"floor": random.choice((-1000, -2000))}
            keyed = {"keys": keys, "threshold": 1} if keys else {"keys": []}
            fields = random.choice((keyed, keyed, floor, {"metadata": {"tier": 1}}))
            requests.update_account(first, **fields)
            return first, fields
        if kind == "refund" and self._payments:
            requests.reverse(self._payments.pop())
        elif kind in {"increase", "capture"} and self._holds:
            hold, payer, payee = random.choice(self._holds[-2:])
            part = postings((payer, -1), (payee, 1))
            if kind == "capture":
                requests.capture(hold, postings=part, final=False)
            else:
                requests.increase(hold, **random.choice(({"postings": part}, {"hold_s": 7200})))
        else:
            extra = random.choice(([(third, -1), (third, 1)], [(third, -1), (second, 1)]))
            listed = {"postings": postings((first, -9), (second, 9), *extra)}
            hold_s = None if kind == "pay" else 3600
            if random.random() < 0.3:
                requests.transfer([first, third], second, 9, "EUR", hold_s=hold_s)
            else:
                requests.transfer(**listed, hold_s=hold_s)
        return None

    def _update(self, name, fields):
        """Apply an update, and return whether it changed a control."""
        before = self._keys[name], self._floors[name]
        self._keys[name] = fields.get("keys", self._keys[name])
        self._floors[name] = fields.get("floor", self._floors[name])
        return before != (self._keys[name], self._floors[name])

    def _move(self, entry, signed, changed):
        net = Counter()
        for posting in entry.postings:
            net[posting.account] += posting.amount
        payers = {name: self._keys[name] for name in net if net[name] < 0}
        step = signed, payers, changed
        if entry.kind == "hold":
            self._steps[entry.id] = [step]
            self._holds.append((entry.id, self.random.choice(list(payers)), max(net, key=net.get)))
        elif entry.kind == "increase":
            if payers:
                self._steps[entry.original].append(step)
        else:
            if entry.kind != "reverse":
                self._payments.append(entry.id)
            earlier = list(self._steps[entry.original]) if entry.kind == "capture" else []
            self.cases.append(_SeededCase(entry, earlier, step))


def _is_listed(key, payers, steps):
    return any(all(key in keys[name] for _, keys, _ in steps if name in keys) for name in payers)


class _SeededCase(Case):
    def __init__(self, entry, earlier, step):
        signed, payers, _ = step
        self.entry = entry
        self.periods = []
        self._steps = [*earlier, step]
        common = set.intersection(*(set(keys) for keys, _, _ in earlier)) if earlier else ()
        self.hold_keys = sorted(common)
        self.unlisted = sorted(
            {key for key in common if not _is_listed(key, payers, earlier)}
            | {key for key in signed if not _is_listed(key, payers, [step])}
        )

    @property
    def accounts(self):
        return sorted({name for _, _, changed in self._steps for name in changed})
