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

defmodule :telemetry do
  @moduledoc "Stands in for the optional library, and sends the events to a test that wants them."
  def execute(name, _measurements, metadata),
    do: Process.get(:telemetry) && send(self(), {name, metadata})

  def span(prefix, _metadata, function) do
    {result, metadata} = function.()
    execute(prefix ++ [:stop], %{}, metadata)
    result
  end
end

defmodule NeverStarted do
  @moduledoc "Puts the application in the state that it has in a release's one-off task."
  def reset do
    :ok = Application.stop(:bitnexus_ledger)
    :persistent_term.erase(BitNexusLedger.Application)
  end
end

defmodule ScriptedServer do
  @moduledoc "Sends given responses, and reports each request to the test as `{:request, bytes}`."

  def problem(status, type, headers \\ ""),
    do: response(status, ~s({"type": "urn:bitnexus:problem:#{type}", "detail": ""}), headers)

  def response(status, body, headers \\ ""),
    do:
      "HTTP/1.1 #{status} X\r\nconnection: close\r\n#{headers}content-length: #{byte_size(body)}\r\n\r\n#{body}"

  def keep_alive(response), do: String.replace(response, "connection: close\r\n", "")

  @doc "Returns the URL of a server that is silent after its last response."
  def serve(responses) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, ip: :loopback, active: false, nodelay: true])
    {:ok, port} = :inet.port(listener)
    test = self()
    spawn_link(fn -> Enum.each(responses, &respond(listener, &1, test)) end)
    "http://127.0.0.1:#{port}"
  end

  defp respond(listener, response, test) do
    with {:ok, socket} <- :gen_tcp.accept(listener) do
      case {complete_request?(socket, test), response} do
        {false, _response} ->
          respond(listener, response, test)

        {true, {:close_after_reuse, response}} ->
          :gen_tcp.send(socket, keep_alive(response))
          complete_request?(socket, test)

        {true, :close} ->
          :ok

        {true, function} when is_function(function) ->
          function.(socket)

        {true, response} ->
          :gen_tcp.send(socket, response)
      end

      :gen_tcp.close(socket)
    end
  end

  defp complete_request?(socket, test) do
    case :gen_tcp.recv(socket, 0) do
      {:ok, data} ->
        send(test, {:request, data})
        data =~ ~r/\AGET|}\z/ or complete_request?(socket, test)

      {:error, _} ->
        false
    end
  end
end
