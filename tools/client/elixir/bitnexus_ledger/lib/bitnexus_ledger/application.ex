defmodule BitNexusLedger.Application do
  @moduledoc false
  # Supervises the connection pools, which start on first use.

  use Application

  @doc "Starts the application unless it is running. After a failure, calls return `:unavailable`."
  @spec ensure_started() :: term()
  def ensure_started do
    # While the VM stops, a request to start an application would block or end the caller.
    Process.whereis(BitNexusLedger.Pools) || match?({:stopping, _}, :init.get_status()) ||
      Application.ensure_all_started(:bitnexus_ledger)
  end

  @impl true
  def start(_type, _arguments) do
    BitNexusLedger.Notice.reset()

    children = [
      {Registry, keys: :unique, name: BitNexusLedger.Registry},
      {DynamicSupervisor, name: BitNexusLedger.Pools}
    ]

    Supervisor.start_link(children, strategy: :rest_for_one)
  end
end
