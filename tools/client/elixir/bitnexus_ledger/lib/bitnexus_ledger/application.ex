defmodule BitNexusLedger.Application do
  @moduledoc false
  # Supervises the connection pools, which start on first use.

  use Application

  @impl true
  def start(_type, _arguments) do
    children = [
      {Registry, keys: :unique, name: BitNexusLedger.Registry},
      {DynamicSupervisor, name: BitNexusLedger.Pools}
    ]

    Supervisor.start_link(children, strategy: :rest_for_one)
  end
end
