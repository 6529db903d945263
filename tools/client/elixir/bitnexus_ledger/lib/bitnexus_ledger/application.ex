defmodule BitNexusLedger.Application do
  @moduledoc false
  # Supervises the connection pools, which start on first use.

  use Application

  @doc "Starts the application unless it has run. After a failure, calls return `:unavailable`."
  @spec ensure_started() :: term()
  def ensure_started do
    Process.whereis(BitNexusLedger.Pools) || shutting_down?() ||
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

  @impl true
  def prep_stop(_state), do: :persistent_term.put(__MODULE__, :stopped)

  # A request to start an application ends the caller while the VM stops. In OTP 26, it also
  # deadlocks if `Application.stop/1` is waiting for the caller.
  defp shutting_down? do
    :persistent_term.get(__MODULE__, nil) == :stopped or
      match?({:stopping, _}, :init.get_status())
  end
end
