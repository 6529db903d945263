# 200 callers make 10 payments each, in a new VM with the default timeouts.
[urls, ca_file, token] = System.argv()
{:ok, _} = Application.ensure_all_started(:bitnexus_ledger)
options = [urls: String.split(urls), ca_file: ca_file, token: token]
payment = [from: "bank", to: "outside", amount: "1", currency: :EUR]
caller = fn _ -> for _ <- 1..10, do: :timer.tc(BitNexusLedger, :transfer, [payment, options]) end
IO.puts("ready")

calls =
  for {:ok, calls} <- Task.async_stream(1..200, caller, max_concurrency: 200, timeout: :infinity),
      call <- calls,
      do: call

outcomes = Enum.frequencies(for {_us, {tag, _result}} <- calls, do: tag)
IO.puts(JSON.encode!(%{outcomes: outcomes, slowest_s: elem(Enum.max(calls), 0) / 1.0e6}))
