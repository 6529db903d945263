# tests/tools/test_elixir_client.py starts the real nodes, and describes them in SETUP.
ExUnit.start(
  exclude: if(System.get_env("SETUP"), do: [], else: [:cluster]),
  capture_log: true,
  assert_receive_timeout: 30_000
)

defmodule Decimal do
  @moduledoc "Stands in for the optional library."
  defstruct [:coef, :exp]
  def to_string(%{coef: coef, exp: exp}, :normal), do: Integer.to_string(coef * 10 ** exp)
end
