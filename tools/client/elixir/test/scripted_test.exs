defmodule BitNexus.ScriptedTest do
  @moduledoc "Invalid input, and responses that real nodes rarely send."
  use ExUnit.Case
  import ExUnit.CaptureLog

  @record [user_id: 1, kind: :login, payload: %{}, key: 1]
  @receipt ~s({"block_hash": "00"})

  test "only a result, a decline or a conflict settles an attempt that may be recorded" do
    for {responses, expected} <- [
          {[:close, response(201, @receipt)], :ok},
          {[:close, problem(409, "declined")], :declined},
          {[:close, problem(409, "conflict")], :conflict},
          {[:close, problem(403, "forbidden")], :unknown},
          {[problem(503, "unknown"), problem(403, "forbidden")], :unknown},
          {[problem(503, "unknown", "retry-after: 0\r\n"), problem(403, "forbidden")], :unknown},
          {[problem(503, "unavailable"), problem(403, "forbidden")], :rejected},
          {[problem(507, "no-space"), problem(429, "queue-full", "retry-after: 99\r\n")],
           :unavailable},
          {[response(502, "<html>"), response(401, "")], :unknown},
          {[response(413, "<html>")], :rejected},
          {[response(403, "<html>")], :unknown},
          {[response(200, "{}"), problem(409, "conflict")], :conflict},
          {[response(201, @receipt, "x-request-id: bx-1\r\n"), problem(409, "conflict")],
           :conflict},
          {[response(201, @receipt, "x-request-id: gateway-1\r\n")], :ok},
          {[response(303, "", "location: /other\r\n"), response(200, @receipt)], :unknown}
        ] do
      outcome =
        case BitNexus.record_transaction(@record, urls: [serve(responses)]) do
          {:ok, _} -> :ok
          {:unknown, %{type: :unknown}} -> :unknown
          {:error, %{type: type}} when type != :unknown -> type
        end

      assert {responses, outcome} == {responses, expected}
    end
  end

  test "a write is retried before its timeout if a reused connection closes" do
    url = serve([:close_after_reuse, response(201, @receipt)])
    options = [urls: [url], timeout_ms: 30_000, attempt_timeout_ms: 30_000]
    for _ <- 1..2, do: assert({:ok, _} = BitNexus.record_transaction(@record, options))
  end

  test "a write that was never sent is unavailable" do
    {:ok, listener} = :gen_tcp.listen(0, ip: :loopback)
    {:ok, port} = :inet.port(listener)
    options = [urls: ["https://127.0.0.1:#{port}"], timeout_ms: 200]
    assert {:error, %{type: :unavailable}} = BitNexus.record_transaction(@record, options)
    :gen_tcp.close(listener)
    assert {:error, %{type: :unavailable}} = BitNexus.record_transaction(@record, options)
  end

  test "timeouts leave no message in the caller's mailbox" do
    options = [urls: [serve([])], timeout_ms: 2]
    for _ <- 1..100, do: assert({:error, _} = BitNexus.account("ada", [], options))
    refute_received _
  end

  test "the token appears in no error and in no log" do
    broken = [
      :close,
      "not HTTP\r\n\r\n",
      "HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n",
      "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
      response(503, "", "retry-after: 1x\r\n"),
      response(502, "") <> response(502, "")
    ]

    for one <- broken do
      options = [urls: [serve([one])], token: "secret", timeout_ms: 200]
      {result, log} = with_log(fn -> BitNexus.record_transaction(@record, options) end)
      refute inspect({result, BitNexus.Config.load!(options)}) <> log =~ "secret"
    end
  end

  test "an invalid setting raises without its value" do
    for {name, _} = option <- [
          token: "secret\n",
          tokn: "secret",
          urls: ["http://a:secret@127.0.0.1"],
          urls: [],
          urls: "secret",
          ca_file: "secret.pem",
          timeout_ms: 0,
          json_library: Missing
        ] do
      error =
        assert_raise ArgumentError, fn ->
          BitNexus.activity([], [{:urls, [serve([])]}, option])
        end

      assert error.message =~ inspect(name)
      refute error.message =~ "secret"
    end
  end

  test "invalid input is rejected with its cause" do
    for {result, cause} <- [
          {BitNexus.transfer(amount: 19.99), "not 19.99"},
          {BitNexus.transfer(amount: 1999), "not 1999"},
          {BitNexus.transfer(hold_s: nil), "hold_s"},
          {BitNexus.transfer(id: nil), "id must not be nil"},
          {BitNexus.open_account(floor: nil), "floor"},
          {BitNexus.reverse("order-1", postings: nil), "postings"},
          {BitNexus.reverse("order-1", amount: nil), "not nil"},
          {BitNexus.reverse("..", []), ~s("..")},
          {BitNexus.transactions(nil), "nil"},
          {BitNexus.activity(under: nil), "under"},
          {:ledger_server.record_transaction("text"), "must be a map"},
          {:ledger_server.record_transaction(a: [b: {1, 2}]), "fields.a.b has no JSON form"},
          {:ledger_server.record_transaction(hash: <<255>>), "fields.hash is not UTF-8"},
          {:ledger_server.record_transaction(at: {{2026, 2, 30}, {0, 0, 0}}), "not a valid date"},
          {:ledger_server.record_transaction(span: 1..2), "is a Range"},
          {:ledger_server.record_transaction(%{"a" => 1, a: 2}), ~s("a" twice)}
        ] do
      assert {:error, %BitNexus.Error{type: :rejected, message: message}} = result
      assert message =~ cause
    end
  end

  test "undefined and null are missing values in fields, names, filters and settings" do
    for missing <- [nil, :undefined, :null] do
      for {result, cause} <- [
            {BitNexus.transfer(id: missing), "id must not be nil"},
            {BitNexus.transfer(key: missing), "key must not be nil"},
            {BitNexus.transfer(to: missing), "to must not be nil"},
            {BitNexus.void(missing, []), "cannot be used as a name"},
            {BitNexus.activity(under: missing), "under"},
            {:ledger_server.record_transaction(user_id: missing), "user_id must not be nil"}
          ] do
        assert {:error, %{type: :rejected, message: message}} = result
        assert message =~ cause
      end

      assert %{token: nil, ca_file: nil} =
               BitNexus.Config.load!(urls: [serve([])], token: missing, ca_file: missing)

      fields = [memo: missing, metadata: missing, postings: [[account: missing]]]
      options = [urls: [serve([:close, problem(403, "forbidden")])]]
      assert {:unknown, %{fields: sent}} = BitNexus.transfer(fields, options)
      assert %{"memo" => nil, "metadata" => nil, "postings" => [%{"account" => nil}]} = sent
    end
  end

  defp problem(status, type, headers \\ ""),
    do: response(status, ~s({"type": "urn:bitnexus:problem:#{type}", "detail": ""}), headers)

  defp response(status, body, headers \\ ""),
    do:
      "HTTP/1.1 #{status} X\r\nconnection: close\r\n#{headers}content-length: #{byte_size(body)}\r\n\r\n#{body}"

  # Returns the URL of a server that sends these responses to complete requests, and is then silent.
  defp serve(responses) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, ip: :loopback, active: false])
    {:ok, port} = :inet.port(listener)
    spawn_link(fn -> Enum.each(responses, &respond(listener, &1)) end)
    "http://127.0.0.1:#{port}"
  end

  defp respond(listener, :close_after_reuse) do
    {:ok, socket} = :gen_tcp.accept(listener)
    true = complete_request?(socket)
    :gen_tcp.send(socket, String.replace(response(201, @receipt), "close", "keep-alive"))
    spawn_link(fn -> complete_request?(socket) && :gen_tcp.close(socket) end)
  end

  defp respond(listener, response) do
    with {:ok, socket} <- :gen_tcp.accept(listener) do
      cond do
        not complete_request?(socket) -> respond(listener, response)
        response == :close -> :ok
        true -> :gen_tcp.send(socket, response)
      end

      :gen_tcp.close(socket)
    end
  end

  defp complete_request?(socket) do
    case :gen_tcp.recv(socket, 0) do
      {:ok, data} -> data =~ ~r/\AGET|}\z/ or complete_request?(socket)
      {:error, _} -> false
    end
  end
end
