"""The spellings of balance labels and currency headings, and of texts that only resemble them."""

BALANCE_LABELS = (
    ("Opening balance", "Closing balance"),
    ("Beginning Balance", "Ending Balance"),
    ("Balance brought forward", "Balance carried forward"),
    ("Balance b/d", "Balance c/d"),
    ("Balance at start of period", "Balance at end of period"),
    ("Opening balance", "Your balance with us"),
    ("Balance", "Balance"),
    ("Anfangssaldo", "Endsaldo"),
    ("Saldovortrag", "Neuer Kontostand"),
    ("Solde précédent", "Nouveau solde créditeur"),
    ("Saldo iniziale", "Saldo finale"),
    ("Saldo contabile iniziale", "Saldo contabile finale"),
    ("Beginsaldo", "Eindsaldo"),
    ("Saldo początkowe", "Saldo końcowe"),
    ("Ingående saldo", "Utgående saldo"),
    ("Входящий остаток", "Исходящий остаток"),
    ("期初余额", "期末余额"),
    ("前月繰越", "月末残高"),
    ("Opening balance - Deposit account", "Closing balance including interest"),
    ("Previous balance (payment received)", "New balance due"),
    ("Opening bal", "Closing bal"),
    ("Saldo vor Zinsen", "Saldo nach Zinsen"),
)
UNKNOWN_BALANCE_LABELS = (
    ("Algseis", "Lõppseis"),
    ("Salio la mwanzo", "Salio la mwisho"),
    ("Số dư đầu kỳ", "Số dư cuối kỳ"),
    ("Start of month", "End of month"),
    ("Opening balance", "Staða í lok"),
    ("Upphafsstaða", "Closing balance"),
)
"""Pairs in which a label has no word that the importer knows."""
BALANCE_MEMOS = (
    "Balance transfer",
    "BALANCE TRANSFER FEE",
    "Balance of invoice 1042",
    "Final balance for wedding cake",
    "Closing balance of loan 77",
    "New Balance Store London",
    "Balance Yoga",
    "Interest on credit balance",
    "Portfolio rebalance",
    "Saldo fattura 12 del 03/02/2026",
    "Saldo finale lavori bagno",
    "Saldo 03/2026",
    "Solde mars 2026",
    "Soldes d'hiver",
    "Balance 2",
    "Saldo 12 fatture 2025",
    "Balance - 12 March 2026",
    "On Balance",
    "Balance (EUR)",
    "余额宝转入",
)
"""The memos of real payments."""
ROUND_MEMOS = ("Saldo ft. {}", "Balance top-up {}", "Recarga de saldo {}", "Balance due, inv. {}")
"""The memos of payments that recur with round amounts."""
FIRST_DEPOSITS = ("Balance top-up", "Recarga de saldo", "Пополнение баланса", "From Ada")
PAYOUTS = (
    *("Balance transfer", "BALANCE_TRANSFER", "Balance xfer to savings", "ZERO BALANCE TRF"),
    *("Autopay statement balance", "Ausgleich Kreditkartensaldo", "Traspaso de saldo"),
    *("Payout", "To savings", "Saldo fattura 12"),
)
"""The memos of payments that empty an account."""
CURRENCY_HEADINGS = (
    ("Debit", "Debit currency", "Credit", "Credit currency"),
    ("DEBIT", "DEBIT_CCY", "CREDIT", "CREDIT_CCY"),
    ("Debit Amount", "Currency (debit)", "Credit Amount", "Currency (credit)"),
    ("Paid out", "Dr Ccy", "Paid in", "Cr Ccy"),
    ("Sent amount", "Sent currency", "Received amount", "Received currency"),
    ("Debit", "Currency", "Credit", "Currency"),
    ("Debit", "", "Credit", ""),
    ("Belastung", "Belastungswährung", "Gutschrift", "Gutschriftswährung"),
    ("Soll", "Währung Soll", "Haben", "Währung Haben"),
    ("Débit", "Devise du débit", "Crédit", "Devise du crédit"),
    ("Välja", "Vääring 1", "Sisse", "Vääring 2"),
    ("支出", "支出币种", "收入", "收入币种"),
)
"""The headings of the debits, their currency, the credits and their currency."""
ORIGINAL_HEADINGS = (
    ("Original amount", "Original currency"),
    ("Foreign Amount", "Foreign Currency"),
    ("Local amount", "Local currency"),
    ("Purchase amount", "Purchase currency"),
    ("Orig. amount", "Orig. ccy"),
    ("Originalbetrag", "Originalwährung"),
    ("Fremdbetrag", "Fremdwährung"),
    ("Montant d'origine", "Devise d'origine"),
    ("Kartenumsatz", "Umsatzwährung"),
    ("Algsumma", "Algvääring"),
)
CURRENCY_SPELLINGS = (
    {"EUR": "EUR", "USD": "USD"},
    {"EUR": "EUR", "USD": "USD"},
    {"EUR": "eur", "USD": "usd"},
    {"EUR": "€", "USD": "US$"},
    {"EUR": "978", "USD": "840"},
    {"EUR": "EUR", "USD": "US DOLLAR"},
)
DOLLAR_HEADINGS = (
    *(("USD Amount", None), ("USD", None), ("Amount ($)", None), ("Amount in USD", None)),
    *(("Amount (EUR)", "Amount currency"), ("Amount (EUR)", "Currency")),
    *(("Amount", "Amount currency"), ("Amount", "Payment ccy"), ("Betrag", "Fremdwährung")),
    *(("Amount", "Original currency"), ("Amount", "Originating account currency")),
)
"""The heading of amounts that are not converted from USD, and of their currency column."""
DOLLAR_TITLES = ("Currency: USD", "Account,12345,Currency,USD", "All amounts in USD")
_DECORATIONS = (
    "{label}",
    "{label} as at {day:%d/%m/%Y}",
    "{label} as of {day:%B %d, %Y}",
    "{label} on {day:%d %b %Y}",
    "{label} per {day:%d.%m.%Y}",
    "{label} al {day:%d/%m/%Y}",
    "{day} {label}",
    "{label} (EUR)",
    "{label} in €",
    "*** {label} ***",
    "|{label}",
    "-- {label}:",
    "{label} of current account 12345678 at the Springfield branch",
)


def decorate(rng, label, day):
    """Return a label with the further characters that a bank may add."""
    text = rng.choice(_DECORATIONS).format(label=label, day=day)
    return rng.choice([text, text, text.upper()])
