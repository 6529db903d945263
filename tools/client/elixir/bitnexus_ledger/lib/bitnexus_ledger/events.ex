defmodule BitNexusLedger.Events do
  @moduledoc false
  # Follows the server-sent events. The request's query always has the position to resume from.

  require Logger
  alias BitNexusLedger.{Call, Config, Error, Request, Response, Socket}

  # A node sends a keep-alive at least every 5 s.
  @silence_ms 7_000
  @max_pause_ms 1_000

  @spec stream(Request.t(), [BitNexusLedger.option()]) :: Enumerable.t()
  def stream(request, options) do
    start = %{request: request, config: Config.load!(options), options: options}
    Stream.resource(fn -> open(start) end, &next/1, &Socket.close(&1.response.socket))
  end

  defp open(state) do
    {url, response} = Error.unwrap!(Call.run(state.request, state.options))
    Map.merge(state, %{url: url, response: response, messages: [], partial: ""})
  end

  defp next(%{messages: [message | messages]} = state) do
    state = %{state | messages: messages}

    case parse(message, state.config) do
      {type, %{"index" => index, "hash" => hash} = block} when type in [nil, "progress"] ->
        position = %{"from" => index + 1, "previous_hash" => hash}
        {[block], update_in(state.request.query, &Map.merge(&1, position))}

      {"problem", %{"status" => 410} = problem} ->
        raise Error, type: :rejected, message: problem["detail"], problem: problem

      {"problem", problem} ->
        Logger.warning("#{state.url} ended the event stream: #{problem["detail"]}")
        {[], reopen(state)}

      _keep_alive_or_end ->
        {[], state}
    end
  end

  defp next(state) do
    case Response.read_part(state.response, System.monotonic_time(:millisecond) + @silence_ms) do
      {:ok, part, response} -> {[], split(%{state | response: response}, part)}
      _ended_or_failed -> {[], reopen(state)}
    end
  end

  # Most parts of a large block have no line break, and need no scan of the earlier parts.
  defp split(state, part) do
    text = state.partial <> part
    pieces = if part =~ "\n", do: String.split(text, "\n\n"), else: [text]
    {partial, messages} = List.pop_at(pieces, -1)
    %{state | messages: messages, partial: partial}
  end

  defp parse(message, config) do
    lines = String.split(message, "\n")
    type = List.first(for "event: " <> type <- lines, do: type)

    case for "data: " <> data <- lines, do: config.json_library.decode(data) do
      [] -> {type, nil}
      [{:ok, data}] -> {type, data}
      _invalid -> {"problem", %{"detail" => "an event is not valid JSON"}}
    end
  end

  defp reopen(state) do
    Socket.close(state.response.socket)
    Call.avoid(state.url, state.config.urls)
    Process.sleep(:rand.uniform(@max_pause_ms))
    open(state)
  end
end
