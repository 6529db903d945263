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
    fields = [atomic: op == "group", operations: for(one <- transfers, do: %{transfer: one})]

    case BitNexusLedger.write(["operations"], fields, timeout_ms: ceil(seconds * 1000)) do
      {:ok, %{"results" => results}} -> %{results: Enum.map(results, &item/1)}
      {_tag, error} -> %{error: error.type, detail: error.message}
    end
  end

  def run(%{"op" => "account", "account" => name}), do: reply(BitNexusLedger.account(name))
  def run(%{"op" => "get_transfer", "id" => id}), do: reply(BitNexusLedger.get_transfer(id))

  defp item(%{"problem" => %{"status" => 409}}), do: %{outcome: :conflict}
  defp item(%{"problem" => _}), do: %{outcome: :rejected}
  defp item(transfer), do: %{outcome: transfer["status"], id: transfer["id"]}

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
