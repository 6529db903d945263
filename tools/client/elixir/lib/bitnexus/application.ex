defmodule BitNexus.Application do
  @moduledoc false
  # Makes :ledger_server use the configuration of :bitnexus and return a BitNexus.Error.

  use Application

  @impl true
  def start(_type, _arguments) do
    :persistent_term.put({:ledger_server, :adapter}, &BitNexus.adapt/1)
    Supervisor.start_link([], strategy: :one_for_one)
  end
end
