"""The cases of the corpus in which no offered option leads to the right books."""

NO_WAY_FORWARD = {
    # 0.9.0 imported the first statement, which has only transfers between the two accounts. The
    # closing balance shows the difference, but the user must find the rows for `--skip-rows`.
    "own_accounts": {6},
    # The running balance adds up amounts in two currencies, so it contradicts the closing balance.
    "unconverted": {7, 40, 52, 61, 69, 82},
    # The given `--where currency=EUR` selects nothing, because the file has the number 978.
    "currencies": {46},
}
