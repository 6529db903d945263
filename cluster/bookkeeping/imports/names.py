"""The usual names of columns, and the words that banks use for signs, statuses and summary rows."""

import re
from functools import lru_cache
from typing import Final
from unicodedata import normalize


@lru_cache(maxsize=4096)
def fold(text: str) -> str:
    """Return the letters and digits of a text, in lower case and without accents."""
    return "".join(filter(str.isalnum, normalize("NFKD", text).casefold()))


def _words(text: str) -> tuple[str, ...]:
    return tuple(fold(word) or word.strip() for word in text.split(","))


USUAL_NAMES: Final = {
    "user": _words("user_id, user"),
    "kind": _words("kind"),
    "amount": _words(
        "amount, transaction amount, billing amount, amount (total), amt, Betrag, Umsatz,"
        "Buchungsbetrag, bedrag, transactiebedrag, montant, importe, importo, valor, belopp, beløb,"
        "beløp, määrä, kwota, částka, zaúčtovaná částka, összeg, tranzakció összege, tutar, сумма,"
        "сумма в валюте счета, 金额, 交易金额, 结算金额, 金額"
    ),
    "debit": _words(
        "debit, debits, debit amount, amount debit, withdrawal, withdrawals, withdrawal amount,"
        "withdrawal amt, paid out, money out, outflow, Soll, Belastung, Ausgang, debet, af, uscite,"
        "addebiti, cargo, débito, расход, 支出, 支出金额, 取出金额, 出金"
    ),
    "credit": _words(
        "credit, credits, credit amount, amount credit, deposit, deposits, deposit amount,"
        "deposit amt, paid in, money in, inflow, Haben, Gutschrift, Eingang, kredit, bij, entrate,"
        "accrediti, abono, crédito, приход, 收入, 收入金额, 存入金额, 入金"
    ),
    "sign": _words(
        "sign, debit/credit, credit/debit, credit/debet, debet/credit, dr/cr, cr/dr, d/c, c/d, d/k,"
        "debit or credit, credit debit indicator, CdtDbtInd, Af Bij, Soll/Haben, S/H,"
        "Soll/Haben-Kennzeichen, 收/支"
    ),
    "currency": _words(
        "currency, currency code, ccy, billing currency, account currency, Währung, Waehrung, munt,"
        "muntsoort, valutacode, devise, monnaie, monn., moneda, moeda, divisa, waluta, měna,"
        "měna účtu, tranzakció devizaneme, валюта, валюта счета, 货币, 币种, 结算币种, 通貨"
    ),
    # If several columns have one of these names, the first name in the list is used.
    "date": _words(
        "date, booking date, transaction date, trans date, txn date, date posted, posted date,"
        "posting date, post date, date processed, started date, completed date, datetime,"
        "date/time, created, created (UTC), created date (UTC), created at, date (UTC), timestamp,"
        "time_utc, Buchungstag, Buchungsdatum, Buchung, Datum, transactiedatum, boekdatum,"
        "date opération, date d'opération, date de comptabilisation, fecha, fecha operación, data,"
        "data operazione, data operacji, dato, bokföringsdag, datum provedení, tranzakció dátuma,"
        "tarih, дата, дата операции, дата совершения операции, 日期, 交易日期, 记账日期,"
        "交易时间, 日付, value date, date de valeur, Wertstellung, day"
    ),
    "memo": _words(
        "memo, description, transaction description, details, narrative, narration, particulars,"
        "Verwendungszweck, Buchungstext, text, omschrijving, mededelingen, libellé, concepto,"
        "descripción, descrizione, описание, описание операции, 摘要, 交易摘要, 交易描述,"
        "note, notes"
    ),
    "reference": _words(
        "reference, ref, reference number, reference no, payment reference, transaction id,"
        "Referenz, referentie, referencia"
    ),
    "balance": _words(
        "balance, running balance, running bal, account balance, Saldo, Kontostand,"
        "Saldo nach Buchung, saldo na trn, saldo na mutatie, solde, egyenleg, остаток, 余额,"
        "联机余额, 残高"
    ),
    "fee": _words("fee, fees, commission, Gebühr, Gebühren, frais"),
    "status": _words("status, state, transaction status, statut, estado, stato, статус, info"),
}
"""For each role, the normalized column names that are recognized automatically."""

ACCOUNT_NAMES: Final = _words(
    "Auftragskonto, IBAN Auftragskonto, own account, merchant account, connected account,"
    "account number, account no, account nr, account id, account, bank account, account name,"
    "IBAN/BBAN, rekening, rekeningnummer, Konto, Kontonummer, compte, numéro de compte, cuenta,"
    "número de cuenta, conto, conta, číslo účtu, номер счета, 账号, 口座番号, IBAN,"
    "account IBAN, bank account number, account num, acct, acct no, acct number, account nickname,"
    "Kontoname, Kontobezeichnung, Bezeichnung Auftragskonto"
)
"""The names of a column with the statement's own account. Later names can mean the counterparty."""
DEBIT_WORDS: Final = frozenset(
    _words("-, d, dr, db, dbit, debit, debet, s, Soll, af, out, outflow, expense, withdrawal, 支出")
)
CREDIT_WORDS: Final = frozenset(
    _words("+, c, cr, crdt, credit, k, kredit, h, Haben, bij, in, inflow, income, deposit, 收入")
)
VALUE_DATE_NAMES: Final = frozenset(
    _words(
        "value date, value dt, Wertstellung, Wertstellungsdatum, Valuta, Valutadatum, rentedatum,"
        "date de valeur, date valeur, fecha valor, data valuta, data valor, data waluty,"
        "F. valor, fecha de valor, arvopäivä, rentedato, valutadag"
    )
)
"""The date from which interest is calculated. It is never a rival of the booking date."""
SETTLED_WORDS: Final = frozenset(
    _words(
        "settled, completed, complete, paid, posted, booked, cleared, reconciled, executed, done,"
        "succeeded, success, successful, ok, gebucht, Umsatz gebucht, abgeschlossen, ausgeführt,"
        "terminé, effectué, completado, completato, eseguito, contabilizzato, concluído, voltooid,"
        "выполнено, исполнено, 交易成功, 支付成功, 完了"
    )
)
UNSETTLED_WORDS: Final = frozenset(
    _words(
        "pending, failed, declined, denied, rejected, reverted, cancelled, canceled, void, voided,"
        "unsuccessful, not completed, insufficient funds, refused, expired, scheduled, processing,"
        "vorgemerkt, Umsatz vorgemerkt, ausstehend, abgelehnt, en attente, в обработке"
    )
)
_SUMMARY_LABEL: Final = re.compile(
    r"(?P<balance>((opening|closing|beginning|starting|ending|previous|final)balance"
    r"|balance(brought|carried)?forward|balance[bc]f|(anfangs|end|schluss|begin|eind)saldo"
    r"|(alter|neuer)(kontostand|saldo)|(ancien|nouveau)solde|solde(initial|final)"
    r"|tages(end)?saldo|saldo(do|del)dia"
    r"|saldo(inicial|iniziale|final|finale|anterior))((asof|on|at|am|vom|au)?[0-9]+|asof.*)?)"
    r"|(?P<total>(grand|sub)?totals?(amount|debits|credits|for.*)?|sum|turnover|balance|saldo"
    r"|(statement|account|period|monthly|daily|net)totals?"
    r"|((previous|last|new)?statement|account|available|current|ledger|daily|endofday)balance"
    r"|(balance|saldo|kontostand|solde)(asof|on|at|am|vom|per|au|al)[0-9]+"
    r"|kontostand|solde|(gesamt|zwischen|end)?summe|gesamt(betrag)?|totaal|totale|totalt"
    r"|итого|всего|合计|总计|合計)"
)
_OPENING: Final = re.compile(
    r"opening|beginning|starting|previous|brought|balance(forward|bf)|anfang|begin|alter|ancien"
    r"|ini[tcz]ial|anterior"
)
_LABEL_CHARACTERS: Final = 50


def summary_labels(cells: list[str]) -> dict[str, str]:
    """Return the cells that label a row as a summary, keyed by `balance` or `total`."""
    short = (cell for cell in cells if len(cell) <= _LABEL_CHARACTERS)
    return {kind: cell.strip() for cell in short if (kind := _label_kind(cell))}


def balance_side(cells: list[str]) -> str | None:
    """Return `opening`, `closing` or `unknown` if a row has the label of a balance."""
    labels = {kind: fold(cell) for kind, cell in summary_labels(cells).items()}
    label = labels.get("balance") or labels.get("total", "")
    if "balance" in labels and not re.search("tages|dia$", label):  # Not the balance of one day.
        return "opening" if _OPENING.search(label) else "closing"
    return "unknown" if re.search("balance|saldo|kontostand|solde", label) else None


@lru_cache(maxsize=4096)
def _label_kind(cell: str) -> str | None:
    found = _SUMMARY_LABEL.fullmatch(fold(cell)) if cell.lstrip()[:1].isalpha() else None
    return None if found is None else found.lastgroup


def listed(text: str | None) -> set[str]:
    """Return the values of an option such as `--debit-values A,B`, normalized like `sign_word`."""
    return {sign_word(word) for word in (text or "").split(",")} - {""}


def sign_word(cell: str) -> str:
    """Return a cell of a sign column in the form that `DEBIT_WORDS` and `CREDIT_WORDS` use."""
    return fold(cell) or cell.strip()
