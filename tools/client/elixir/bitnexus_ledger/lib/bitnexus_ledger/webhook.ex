defmodule BitNexusLedger.Webhook do
  @moduledoc false
  # Verifies the signature of a webhook, as Standard Webhooks specifies.

  alias BitNexusLedger.Error

  @tolerance_s 300

  @spec verify(binary(), Enumerable.t(), String.t()) :: BitNexusLedger.read_result()
  def verify(body, headers, secret) do
    is_binary(body) || raise ArgumentError, "a webhook's body must be the request's raw bytes"
    headers = Map.new(headers, fn {name, value} -> {String.downcase("#{name}"), "#{value}"} end)
    timestamp = headers["webhook-timestamp"] || ""
    content = [headers["webhook-id"] || "", ".", timestamp, ".", body]
    signatures = String.split(headers["webhook-signature"] || "")
    keys = keys!(secret)

    cond do
      not Enum.any?(keys, &signed?(content, &1, signatures)) ->
        reject("the webhook has no valid signature. Check the secret, and pass the raw body")

      not recent?(Integer.parse(timestamp)) ->
        reject("the webhook's timestamp #{timestamp} is over five minutes from this clock")

      true ->
        json_library = Application.get_env(:bitnexus_ledger, :json_library, JSON)

        with {:error, _} <- json_library.decode(body),
             do: reject("the webhook's body is not JSON")
    end
  end

  defp keys!(secret) do
    words = if is_binary(secret), do: String.split(secret), else: []
    keys = Enum.map(words, &key/1)

    if keys == [] or nil in keys,
      do: raise(ArgumentError, "a webhook secret must be whsec_ and at least 24 bytes in base64"),
      else: keys
  end

  defp key(word) do
    with "whsec_" <> encoded <- word,
         {:ok, key} when byte_size(key) >= 24 <- Base.decode64(encoded, padding: false) do
      key
    else
      _invalid -> nil
    end
  end

  defp signed?(content, key, signatures) do
    own = "v1," <> Base.encode64(:crypto.mac(:hmac, :sha256, key, content))
    Enum.any?(signatures, &(byte_size(&1) == byte_size(own) and :crypto.hash_equals(&1, own)))
  end

  defp recent?({seconds, ""}), do: abs(System.os_time(:second) - seconds) <= @tolerance_s
  defp recent?(_invalid), do: false

  defp reject(message), do: {:error, %Error{type: :rejected, message: message}}
end
