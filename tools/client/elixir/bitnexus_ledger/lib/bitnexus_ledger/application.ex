defmodule BitNexusLedger.Application do
  @moduledoc false
  # Supervises the connection pools, which start on first use.

  use Application

  @controller_timeout_ms 1000

  @doc "Starts the application unless it has run. After a failure, calls return `:unavailable`."
  @spec ensure_started() :: term()
  def ensure_started do
    unless Process.whereis(BitNexusLedger.Pools) || stopped?() do
      # In OTP 26, the application controller blocks while it stops an application, whose callback
      # may be the caller. A start would deadlock, so first send a request that has a timeout.
      Application.started_applications(@controller_timeout_ms)
      Application.ensure_all_started(:bitnexus_ledger)
    end
  catch
    # The controller is blocked, or the VM is stopping.
    :exit, reason -> {:error, reason}
  end

  @impl true
  def start(_type, _arguments) do
    children = [
      {Registry, keys: :unique, name: BitNexusLedger.Registry},
      {DynamicSupervisor, name: BitNexusLedger.Pools}
    ]

    Supervisor.start_link(children, strategy: :rest_for_one)
  end

  @impl true
  def prep_stop(_state), do: :persistent_term.put(__MODULE__, :stopped)

  # A call must not undo `Application.stop/1`, which an operator or a test uses to stop all writes.
  defp stopped?, do: :persistent_term.get(__MODULE__, nil) == :stopped
end
