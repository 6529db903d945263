"""Scenarios from the manuals and tests of two other ledgers, expressed with the payment rules.

The amounts and the wording are our own. Each table names its source:

- "recipe": `docs/coding/recipes/` in https://github.com/tigerbeetle/tigerbeetle (52ad553f9)
- "test": `src/state_machine_tests.zig` in the same repository
- "template": `schemas/` in https://github.com/formancehq/poc-ledger-schema-library (49aa290)
- "Numscript": `docs/numscript/reference/` in https://github.com/formancehq/docs (b11e2d9)

docs/concepts/payments.md lists the scenarios that the rules cannot express.
"""

import pytest

from bitnexus import split
from tests.consensus.accounts.payment_tables import check_table

TIGERBEETLE = {
    "recipe balance-bounds: a balance stays between two limits": """
        open cy floor=-5 ceiling=20         | accepted | cy 0.00
        post ada=-20 cy=20                  | accepted | ada 80.00, cy 20.00
        post ada=-0.01 cy=0.01              | ceiling_exceeded |
        post cy=-25.01 shop=25.01           | insufficient_funds |
        post cy=-25 shop=25                 | accepted | cy -5.00, shop 25.00
    """,
    "recipe balance-conditional-transfers: a payment needs a minimum balance": """
        post ada=-1 shop=1 if=ada:100:      | accepted | ada 99.00, shop 1.00
        post ada=-1 shop=1 if=ada:100:      | condition_failed |
    """,
    "recipe balance-invariant-transfers: a limit applies to one transfer only": """
        post ada=-5 bob=5 if=bob::10        | accepted | ada 95.00, bob 15.00
        post ada=-5 bob=5 if=bob::10        | condition_failed |
        post ada=-5 bob=5                   | accepted | ada 90.00, bob 20.00
    """,
    "recipe close-account: an unknown balance is swept, and the account is closed": """
        draw bob bank & update bob closed=yes | accepted & accepted | bob 0.00, bank -100.00
        post ada=-1 bob=1                   | account_closed |
        update bob closed=no                | accepted | bob 0.00
        post ada=-1 bob=1                   | accepted | ada 99.00, bob 1.00
    """,
    "recipe close-account: an unknown debt is settled, and the account is closed": """
        open loan floor=none ceiling=0      | accepted | loan 0.00
        post loan=-7 shop=7                 | accepted | loan -7.00, shop 7.00
        draw ada loan & update loan closed=yes | accepted & accepted | ada 93.00, loan 0.00
    """,
    "recipe correcting-transfers: a wrong amount is adjusted or replaced": """
        t: post ada=-30 shop=30             | accepted | ada 70.00, shop 30.00
        reverse t amount=3                  | accepted | ada 73.00, shop 27.00 [posted]
        reverse t & post ada=-27 bob=27     | accepted & accepted | ada 73.00, shop 0.00, bob 37.00
    """,
    "recipe currency-exchange: both currencies and the spread move together": """
        open fx currency=USD floor=-11      | accepted | fx 0.00
        open us currency=USD                | accepted | us 0.00
        post ada=-11 bob=11 & post fx=-12:USD us=12:USD | group_declined & insufficient_funds |
        post bob=-9 ada=8 fees=1 fx=-9:USD us=9:USD | accepted | \
            bob 1.00, ada 108.00, fees 1.00, fx -9.00, us 9.00
    """,
    "recipe multi-debit-credit-transfers: several payers pay several recipients": """
        post ada=-9 bob=-11 shop=19 fees=1  | insufficient_funds |
        post ada=-9 bob=-1 shop=9 fees=1    | accepted | ada 91.00, bob 9.00, shop 9.00, fees 1.00
    """,
    "recipe multi-debit-credit-transfers: payers with unknown balances cover a total": """
        draw fees,bob,ada shop amount=110.01 | insufficient_funds |
        draw fees,bob,ada shop amount=25    | accepted | bob 0.00, ada 85.00, shop 25.00
    """,
    "recipe rate-limiting: expiring holds limit the spending per minute": """
        open cap floor=-10                  | accepted | cap 0.00
        h: post cap=-8 bank=8 hold_s=60 & post ada=-8 shop=8 | accepted & accepted | \
            cap 0.00/8.00, ada 92.00, shop 8.00
        post cap=-3 bank=3 hold_s=60 & post ada=-3 shop=3 | insufficient_funds & group_declined |
        expire h at=60                      | accepted | cap 0.00 [expired]
        post cap=-3 bank=3 hold_s=60 & post ada=-3 shop=3 | accepted & accepted | \
            cap 0.00/3.00, ada 89.00, shop 11.00
    """,
    "test linked accounts: a failed group opens no account": """
        open cy & open ada decimals=3 & open di | group_declined & account_exists & group_declined |
        post ada=-1 cy=1                    | unknown_account |
        open cy & open di                   | accepted & accepted | cy 0.00, di 0.00
    """,
    "test failed linked-chains are undone: the funds and the hold are as before": """
        h: post bob=-9 shop=9 hold_s=9 & post ada=-1 cy=1 | group_declined & unknown_account |
        capture h                           | not_held |
        post bob=-10 shop=10                | accepted | bob 0.00, shop 10.00
    """,
    "test 2-phase transfers: a hold ends once, with at most its amount": """
        t: post ada=-1 shop=1               | accepted | ada 99.00, shop 1.00
        h: post ada=-20 shop=20 hold_s=9    | accepted | ada 99.00/20.00
        g: post ada=-20 shop=20 hold_s=9    | accepted | ada 99.00/40.00
        void missing                        | unknown_transfer |
        void t                              | not_held |
        capture h amount=20.01              | exceeds_hold |
        capture h amount=18                 | accepted | ada 81.00/20.00, shop 19.00 [captured]
        void h                              | not_held |
        void g                              | accepted | ada 81.00 [voided]
        capture g                           | not_held |
    """,
    "test expired transfers: each hold expires at its own deadline": """
        h: post ada=-1 shop=1 hold_s=1      | accepted | ada 100.00/1.00
        g: post ada=-2 shop=2 hold_s=2      | accepted | ada 100.00/3.00
        capture h at=1                      | hold_expired |
        expire h at=1                       | accepted | ada 100.00/2.00 [expired]
        expire g at=1                       | not recorded |
        capture g                           | accepted | ada 98.00, shop 2.00 [captured]
    """,
    "test balancing_debit & balancing_credit: the tighter limit decides the amount": """
        open loan floor=none ceiling=0      | accepted | loan 0.00
        post loan=-6 fees=6                 | accepted | loan -6.00, fees 6.00
        draw bob loan up_to=2               | accepted | bob 8.00, loan -4.00
        draw bob loan up_to=50              | accepted | bob 4.00, loan 0.00
        draw bob loan up_to=1 at_least=0    | accepted |
        draw bob shop up_to=50              | accepted | bob 0.00, shop 4.00
        draw bob shop up_to=1 at_least=0    | accepted |
    """,
    "test balancing_debit + pending: a hold reserves what earlier holds leave": """
        h: draw bob shop up_to=4 hold_s=9   | accepted | bob 10.00/4.00
        g: draw bob shop up_to=50 hold_s=9  | accepted | bob 10.00/10.00
        draw bob shop up_to=1 hold_s=9      | insufficient_funds |
        capture g amount=6.01               | exceeds_hold |
        capture g amount=5                  | accepted | bob 5.00/4.00, shop 5.00 [captured]
    """,
    "test closing accounts: a blocked account lets its holds be voided but not captured": """
        h: post ada=-5 shop=5 hold_s=9      | accepted | ada 100.00/5.00
        update shop frozen=all              | accepted | shop 0.00
        post bob=-1 shop=1                  | account_frozen |
        capture h                           | account_frozen |
        void h                              | accepted | ada 100.00 [voided]
    """,
}
FORMANCE = {
    "template issuing-financial-host: a partial approval includes the overdraft": """
        update bob floor=-5                 | accepted | bob 10.00
        post bob=-40 shop=40 hold_s=9       | insufficient_funds |
        draw bob shop up_to=40 hold_s=9     | accepted | bob 10.00/15.00
    """,
    "template issuing-financial-host: an authorization is raised, lowered and presented": """
        h: post ada=-40 shop=40 hold_s=9    | accepted | ada 100.00/40.00
        increase h amount=15                | accepted | ada 100.00/55.00 [held]
        void h amount=5                     | accepted | ada 100.00/50.00 [held]
        capture h amount=30 final=no        | accepted | ada 70.00/20.00, shop 30.00 [held]
        void h                              | accepted | ada 70.00 [captured]
    """,
    "template issuing-financial-host: a presentment includes a tip": """
        h: post bob=-8 shop=8 hold_s=9      | accepted | bob 10.00/8.00
        increase h amount=3 & capture h     | insufficient_funds & group_declined |
        increase h amount=2 & capture h     | accepted & accepted | bob 0.00, shop 10.00 [captured]
    """,
    "template issuing-financial-host: an offline presentment ignores the floor once": """
        update bob floor=none & post bob=-25 shop=25 & update bob floor=0 | \
            accepted & accepted & accepted | bob -15.00, shop 25.00
        post bob=-1 shop=1                  | insufficient_funds |
    """,
    "template issuing-financial-host: a pending refund cannot be spent": """
        h: post bank=-5 bob=5 hold_s=9      | accepted | bank -110.00/5.00
        post bob=-15 shop=15                | insufficient_funds |
        capture h                           | accepted | bank -115.00, bob 15.00 [captured]
        post bob=-15 shop=15                | accepted | bob 0.00, shop 15.00
    """,
    "template marketplace-payouts: a refund takes back the commission too": """
        t: post ada=-50 shop=45 fees=5      | accepted | ada 50.00, shop 45.00, fees 5.00
        reverse t ada=10 shop=-9 fees=-1    | accepted | ada 60.00, shop 36.00, fees 4.00 [posted]
        reverse t ada=50 shop=-45 fees=-5   | exceeds_transfer |
    """,
    "template marketplace-payouts: a payout is reserved, returned, reserved and settled": """
        h: draw bob bank hold_s=9           | accepted | bob 10.00/10.00
        void h                              | accepted | bob 10.00 [voided]
        g: draw bob bank hold_s=9           | accepted | bob 10.00/10.00
        post ada=-3 bob=3                   | accepted | ada 97.00, bob 13.00/10.00
        capture g                           | accepted | bob 3.00, bank -100.00 [captured]
    """,
    "template marketplace-payouts: the platform covers the rest of a chargeback": """
        open loss floor=none                | accepted | loss 0.00
        draw bob,loss bank amount=14        | accepted | bob 0.00, loss -4.00, bank -96.00
    """,
    "template omnibus: an unidentified deposit is assigned once": """
        open suspense                       | accepted | suspense 0.00
        post bank=-6 suspense=6             | accepted | bank -116.00, suspense 6.00
        post suspense=-6 bob=6              | accepted | suspense 0.00, bob 16.00
        post suspense=-6 ada=6              | insufficient_funds |
    """,
    "template bnpl-lending: an instalment pays the fee, then the principal": """
        open late floor=none ceiling=0      | accepted | late 0.00
        open loan floor=none ceiling=0      | accepted | loan 0.00
        post loan=-40 late=-2 shop=42       | accepted | loan -40.00, late -2.00, shop 42.00
        post ada=-9 fees=9 & draw fees late at_least=0 & draw fees loan at_least=0 | \
            accepted & accepted & accepted | ada 91.00, fees 0.00, late 0.00, loan -33.00
    """,
    "Numscript sources: the first source gives at most a fixed amount": """
        draw bob fees up_to=4 & draw fees,ada shop amount=30 | accepted & accepted | \
            bob 6.00, fees 0.00, ada 74.00, shop 30.00
    """,
    "Numscript overdraft: an overdraft is bounded or unbounded": """
        update bob floor=-5                 | accepted | bob 10.00
        post bob=-15.01 shop=15.01          | insufficient_funds |
        draw bob,bank shop amount=99        | accepted | bob -5.00, bank -194.00, shop 99.00
    """,
    "Numscript save: one payout leaves a reserve": """
        update ada floor=20 & draw ada bank & update ada floor=0 | \
            accepted & accepted & accepted | ada 20.00, bank -30.00
    """,
}
SCENARIOS = {
    f"{ledger} {name}": table
    for ledger, tables in (("TigerBeetle", TIGERBEETLE), ("Formance", FORMANCE))
    for name, table in tables.items()
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    check_table(SCENARIOS[name])


def test_formance_numscript_destinations_and_rounding():
    """Nested shares are split in two steps, and the first of equal shares gets the odd unit."""
    seller, platform = split("10.01", [1, 1], 2)
    fee, tax = split(platform, [2, 1], 2)
    request = f"post ada=-10.01 shop={seller} fees={fee} bob={tax}"
    check_table(f"{request} | accepted | ada 89.99, shop 5.01, fees 3.33, bob 11.67")
