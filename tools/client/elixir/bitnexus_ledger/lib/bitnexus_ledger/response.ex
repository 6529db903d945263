defmodule BitNexusLedger.Response do
  @moduledoc false
  # Reads one HTTP/1.1 response from a socket (RFC 9112). Deadlines are monotonic milliseconds.

  alias BitNexusLedger.Socket

  defstruct [:socket, :version, :status, :framing, :body, headers: %{}, buffer: ""]

  @type t :: %__MODULE__{}

  @max_line_bytes 65_536
  @months ~w(Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec)

  @spec read_head(Socket.t(), integer()) :: {:ok, t()} | Socket.failure()
  def read_head(socket, deadline), do: head(%__MODULE__{socket: socket}, :http_bin, deadline)

  @spec read_body(t(), integer(), iodata()) :: {:ok, t()} | Socket.failure()
  def read_body(response, deadline, parts \\ []) do
    case read_part(response, deadline) do
      {:ok, part, response} -> read_body(response, deadline, [parts, part])
      {:done, response} -> {:ok, %{response | body: IO.iodata_to_binary(parts)}}
      {:error, reason} -> {:error, reason}
    end
  end

  @doc "Returns the next bytes of the body. If a reset ends the body, `framing` becomes `:reset`."
  @spec read_part(t(), integer()) :: {:ok, binary(), t()} | {:done, t()} | Socket.failure()
  def read_part(%{framing: {:length, 0}} = response, _deadline), do: {:done, response}

  def read_part(%{framing: framing} = response, deadline)
      when framing in [:chunk_size, :trailers, {:chunk, 0}] do
    with {:ok, line, response} <- packet(response, :line, deadline),
         {:ok, framing} <- after_line(framing, String.trim_trailing(line)),
         do: read_part(%{response | framing: framing}, deadline)
  end

  def read_part(%{buffer: ""} = response, deadline) do
    case fill(response, deadline) do
      {:ok, response} ->
        read_part(response, deadline)

      {:error, :closed} when response.framing == :until_close ->
        {:done, response}

      {:error, :econnreset} when response.framing == :until_close ->
        {:done, %{response | framing: :reset}}

      {:error, reason} ->
        {:error, reason}
    end
  end

  def read_part(%{framing: :until_close} = response, _deadline),
    do: {:ok, response.buffer, %{response | buffer: ""}}

  def read_part(%{framing: {kind, left}} = response, _deadline) do
    {part, rest} = :erlang.split_binary(response.buffer, min(left, byte_size(response.buffer)))
    {:ok, part, %{response | framing: {kind, left - byte_size(part)}, buffer: rest}}
  end

  @doc "Returns true if the connection can carry another request after this complete response."
  @spec reusable?(t()) :: boolean()
  def reusable?(response) do
    match?(%{version: {1, 1}, framing: {:length, 0}, buffer: ""}, response) and
      "close" not in values(response, "connection") and
      not match?(%{"transfer-encoding" => _, "content-length" => _}, response.headers)
  end

  @doc "Returns the elements of a header's comma-separated list, in lower case."
  @spec values(t(), String.t()) :: [String.t()]
  def values(response, name) do
    elements = String.split(String.downcase(response.headers[name] || "", :ascii), ",")
    elements |> Enum.map(&String.trim/1) |> Enum.reject(&(&1 == ""))
  end

  @doc "Returns the delay in a valid Retry-After header. A date is relative to the sender's clock."
  @spec retry_after_s(t()) :: integer() | nil
  def retry_after_s(%{headers: headers}) do
    text = String.trim(headers["retry-after"] || "")

    cond do
      text =~ ~r/\A\d+\z/ -> String.to_integer(text)
      date = unix_s(text) -> date - (unix_s(headers["date"] || "") || System.os_time(:second))
      true -> nil
    end
  end

  # The format is IMF-fixdate (RFC 9110, section 5.6.7).
  defp unix_s(text) do
    with [_weekday, day, month, year, time, "GMT"] <- String.split(text),
         index when index != nil <- Enum.find_index(@months, &(&1 == month)),
         number = String.pad_leading("#{index + 1}", 2, "0"),
         {:ok, date, 0} <- DateTime.from_iso8601("#{year}-#{number}-#{day}T#{time}Z") do
      DateTime.to_unix(date)
    else
      _invalid -> nil
    end
  end

  defp head(response, type, deadline) do
    with {:ok, packet, response} <- packet(response, type, deadline) do
      case packet do
        {:http_response, version, status, _phrase} ->
          head(%{response | version: version, status: status, headers: %{}}, :httph_bin, deadline)

        # Several lines with one name are one list (RFC 9110, section 5.3).
        {:http_header, _, _, name, value} ->
          headers = Map.update(response.headers, String.downcase(name), value, &"#{&1}, #{value}")
          head(%{response | headers: headers}, :httph_bin, deadline)

        :http_eoh when response.status < 200 ->
          head(response, :http_bin, deadline)

        :http_eoh ->
          with {:ok, framing} <- framing(response), do: {:ok, %{response | framing: framing}}

        _other ->
          {:error, :invalid_response}
      end
    end
  end

  # The clauses follow the order of RFC 9112, section 6.3. HTTP/1.0 has no codings (section 6.1).
  defp framing(%{status: status}) when status in [204, 304], do: {:ok, {:length, 0}}

  defp framing(%{version: {1, 0}, headers: %{"transfer-encoding" => _}}),
    do: {:error, :invalid_response}

  defp framing(%{headers: %{"transfer-encoding" => _}} = response) do
    case List.last(values(response, "transfer-encoding")) do
      "chunked" -> {:ok, :chunk_size}
      _other -> {:ok, :until_close}
    end
  end

  defp framing(%{headers: %{"content-length" => _}} = response) do
    case response |> values("content-length") |> Enum.map(&size(&1, 10)) |> Enum.uniq() do
      [size] when size != nil -> {:ok, {:length, size}}
      _invalid_or_different -> {:error, :invalid_response}
    end
  end

  defp framing(_response), do: {:ok, :until_close}

  defp size(<<sign, _::binary>>, _base) when sign in ~c"+-", do: nil

  defp size(text, base) do
    case Integer.parse(text, base) do
      {size, ""} -> size
      _invalid -> nil
    end
  end

  defp after_line(:chunk_size, line) do
    [digits | _extensions] = String.split(line, ";")

    case size(String.trim_trailing(digits), 16) do
      nil -> {:error, :invalid_response}
      0 -> {:ok, :trailers}
      size -> {:ok, {:chunk, size}}
    end
  end

  defp after_line({:chunk, 0}, ""), do: {:ok, :chunk_size}
  defp after_line({:chunk, 0}, _line), do: {:error, :invalid_response}
  defp after_line(:trailers, ""), do: {:ok, {:length, 0}}
  defp after_line(:trailers, _line), do: {:ok, :trailers}

  defp packet(response, type, deadline) do
    case :erlang.decode_packet(type, response.buffer, packet_size: @max_line_bytes) do
      {:ok, packet, rest} ->
        {:ok, packet, %{response | buffer: rest}}

      {:more, _size} ->
        with {:ok, more} <- fill(response, deadline), do: packet(more, type, deadline)

      {:error, _reason} ->
        {:error, :invalid_response}
    end
  end

  defp fill(response, deadline) do
    left_ms = deadline - System.monotonic_time(:millisecond)
    result = if left_ms > 0, do: Socket.read(response.socket, left_ms), else: {:error, :timeout}
    with {:ok, data} <- result, do: {:ok, %{response | buffer: response.buffer <> data}}
  end
end
