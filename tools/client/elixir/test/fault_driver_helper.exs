# Connects the client to the fault generator in tests/cluster/client_faults, through its line protocol.
defmodule FaultDriver do
  def run(%{"op" => "connect"} = command) do
    Application.put_all_env(
      bitnexus: [
        urls: command["urls"],
        token: command["token"],
        ca_file: command["ca_file"],
        timeout_ms: ceil(command["timeout_s"] * 1000),
        attempt_timeout_ms: ceil(command["attempt_timeout_s"] * 1000)
      ]
    )

    %{}
  end

  def run(%{"op" => "transfer", "transfers" => [transfer], "timeout_s" => seconds}),
    do: reply(BitNexus.transfer(transfer, timeout_ms: ceil(seconds * 1000)))

  def run(%{"op" => "account", "account" => name}), do: reply(BitNexus.account(name))
  def run(%{"op" => "get_transfer", "id" => id}), do: reply(BitNexus.get_transfer(id))

  defp reply({:ok, %{"balance" => _} = account}),
    do: %{results: [Map.put(account, :outcome, :found)]}

  defp reply({:ok, transfer}),
    do: %{results: [%{outcome: transfer["status"], id: transfer["id"]}]}

  defp reply({_tag, error}),
    do: %{results: [%{outcome: error.type, id: error.problem["id"]}], detail: error.message}
end

{:ok, _} = Application.ensure_all_started(:bitnexus)
:logger.set_primary_config(:level, :none)

IO.puts(
  JSON.encode!(%{
    modes: %{processes: 12},
    operations: ~w(transfer transfer transfer account get_transfer),
    owns_connections: false,
    aborting_modes: [],
    burst_mode: :processes
  })
)

for line <- IO.stream(), command = JSON.decode!(line) do
  spawn_link(fn ->
    command |> FaultDriver.run() |> Map.put(:n, command["n"]) |> JSON.encode!() |> IO.puts()
  end)
end
