defmodule BitNexusLedger.Id do
  @moduledoc false
  # Generates ids, and compares the id of a request with the UUID in a response.

  @doc "Returns a UUID of version 7 (RFC 9562)."
  @spec generate() :: String.t()
  def generate do
    bytes = <<System.os_time(:millisecond)::48>> <> :crypto.strong_rand_bytes(10)
    <<a::binary-8, b::binary-4, c::binary-4, d::binary-4, e::binary>> = hex(bytes, 7)
    Enum.join([a, b, c, d, e], "-")
  end

  @doc "Returns true if `uuid` is the hash of the text `id`, or if `id` spells `uuid`."
  @spec same?(term(), term()) :: boolean()
  def same?(id, uuid) when is_binary(id) and is_binary(uuid) do
    hashed = hex(:crypto.hash(:sha256, ["bitnexus-text-id/1", 0, id]), 8)
    digits(uuid) in [digits(hashed), digits(id)]
  end

  def same?(_id, _uuid), do: false

  defp hex(<<a::48, _::4, b::12, _::2, c::62, _::binary>>, version),
    do: Base.encode16(<<a::48, version::4, b::12, 2::2, c::62>>, case: :lower)

  defp digits(text) do
    text
    |> String.downcase()
    |> String.replace(~r/uuid:|[^0-9a-f]/, "")
    |> String.trim_leading("0")
  end
end
