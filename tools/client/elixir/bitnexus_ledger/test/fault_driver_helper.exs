# Connects the client to the fault generator in tests/cluster/client_faults, through its line protocol.
# The argument is the setting max_connections.
defmodule FaultDriver do
  def run(%{"op" => "connect"} = command) do
    # A new client has no connections, and the proxy may have forgotten those of the last round.
    :ok = Application.stop(:bitnexus_ledger)
    :ok = Application.start(:bitnexus_ledger)

    Application.put_all_env(
      bitnexus_ledger: [
        urls: command["urls"],
        token: command["token"],
        ca_file: command["ca_file"],
        max_connections: String.to_integer(hd(System.argv())),
        timeout_ms: ceil(command["timeout_s"] * 1000),
        attempt_timeout_ms: ceil(command["attempt_timeout_s"] * 1000)
      ]
    )

    %{}
  end

  def run(%{"op" => "transfer", "transfers" => [transfer], "timeout_s" => seconds}),
    do:
      reply(
        BitNexusLedger.transfer(Map.reject(transfer, &is_nil(elem(&1, 1))),
          timeout_ms: ceil(seconds * 1000)
        )
      )

  def run(%{"op" => op, "transfers" => transfers, "timeout_s" => seconds}) do
    {path, fields} = request(op, transfers)
    size = if op == "groups", do: 2, else: 1

    case BitNexusLedger.write(path, fields, timeout_ms: ceil(seconds * 1000)) do
      {:ok, body} -> %{results: Enum.map(body["results"] || body["receipts"], &item/1)}
      {_tag, %{outcomes: nil} = error} -> %{error: error.type, detail: error.message}
      {tag, error} -> %{results: Enum.flat_map(error.outcomes, &items(&1, tag, size))}
    end
  end

  def run(%{"op" => "account", "account" => name}), do: reply(BitNexusLedger.account(name))
  def run(%{"op" => "get_transfer", "id" => id}), do: reply(BitNexusLedger.get_transfer(id))

  defp request("transfers", transfers), do: {["transfers", "batch"], transfers: transfers}

  defp request("records", transfers) do
    record = &%{user_id: &1["from"], key: &1["id"], kind: :note, payload: &1["reference"]}
    {["transaction-batches"], transactions: Enum.map(transfers, record)}
  end

  defp request(op, transfers) do
    operations = for one <- transfers, do: %{transfer: one}
    groups = for members <- Enum.chunk_every(operations, 2), do: %{atomic: members}
    items = if op == "groups", do: groups, else: operations
    {["operations"], atomic: op == "group", operations: items}
  end

  # Only `:partial` allows a recorded item.
  defp items({:ok, results}, :partial, _size), do: Enum.map(List.wrap(results), &item/1)

  defp items({:error, error}, _tag, size),
    do: List.duplicate(%{outcome: error.type, id: error.problem["id"]}, size)

  defp item(result), do: %{outcome: result["status"] || :posted, id: result["id"]}

  defp reply({:ok, %{"balance" => _} = account}),
    do: %{results: [Map.put(account, :outcome, :found)]}

  defp reply({:ok, transfer}), do: %{results: [item(transfer)]}

  defp reply({_tag, error}),
    do: %{results: [%{outcome: error.type, id: error.problem["id"]}], detail: error.message}
end

{:ok, _} = Application.ensure_all_started(:bitnexus_ledger)
:logger.set_primary_config(:level, :none)

IO.puts(
  JSON.encode!(%{
    modes: %{processes: 12},
    owns_connections: true,
    aborting_modes: [],
    burst_mode: :processes
  })
)

for line <- IO.stream(), command = JSON.decode!(line) do
  spawn_link(fn ->
    command |> FaultDriver.run() |> Map.put(:n, command["n"]) |> JSON.encode!() |> IO.puts()
  end)
end
