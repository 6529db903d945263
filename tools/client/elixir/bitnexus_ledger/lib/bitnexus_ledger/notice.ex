defmodule BitNexusLedger.Notice do
  @moduledoc false
  # Warns once after the application's start that a read selected a day by recording time.
  # The warning omits the path and the node's notice, which contain an account and a balance.

  require Logger
  alias BitNexusLedger.{Request, Response}

  @spec reset() :: :ok
  def reset, do: :persistent_term.put(__MODULE__, :atomics.new(1, []))

  # The notice of these two routes is not about booking dates.
  @spec log_once(Request.t(), Response.t()) :: :ok | nil
  def log_once(%{segments: [route | _]}, _response) when route in ~w(transactions totals), do: nil

  def log_once(_request, response) do
    notice? = match?(%{"notice" => _}, response.body) or response.headers["bitnexus-notice"]

    if notice? && :atomics.exchange(:persistent_term.get(__MODULE__), 1, 1) == 0 do
      Logger.warning(
        "The ledger was read by recording time, and the figures by booking date may differ. " <>
          "To select by booking date, pass by: :date. This warning is logged only once."
      )
    end
  end
end
