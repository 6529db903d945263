defmodule BitNexusLedger.EarlierName do
  @moduledoc false
  # Runs a call with the configuration of :bitnexus, and returns a BitNexus.Error.
  # :ledger_server checks whether this module exists, so no application may define this name.

  @spec adapt(([BitNexus.option()] -> BitNexusLedger.write_result()), [BitNexus.option()]) ::
          BitNexus.write_result()
  def adapt(call, options) do
    case call.(Enum.concat(Application.get_all_env(:bitnexus), options)) do
      {:ok, result} -> {:ok, result}
      {tag, error} -> {tag, struct!(BitNexus.Error, Map.from_struct(error))}
    end
  end
end
