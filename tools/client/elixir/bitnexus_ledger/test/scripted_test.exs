defmodule BitNexusLedger.ScriptedTest do
  @moduledoc "Invalid input, and responses that real nodes rarely send."
  use ExUnit.Case
  import ExUnit.CaptureLog
  import ScriptedServer

  defmodule User do
    @moduledoc "Stands in for an Ecto schema."
    defstruct [:id, :password, :profile, :virtual_password, token: "secret"]
    def __schema__(:fields), do: [:id, :password, :profile]
    def __schema__(:redact_fields), do: [:password, :virtual_password]
  end

  defmodule Refund do
    @moduledoc "Stands in for an Ecto schema that redacts a field of the request."
    defstruct [:key]
    def __schema__(list) when list in [:fields, :redact_fields], do: [:key]
  end

  defmodule Form do
    @moduledoc "Stands in for an Ecto schema whose `key`, `amount` and `confirmed` are virtual."
    defstruct [:id, :key, :amount, :confirmed, order: :not_loaded, __meta__: {:not, :json}]
    def __schema__(:fields), do: [:id]
    def __schema__(:associations), do: [:order]
    def __schema__(:redact_fields), do: []
  end

  defmodule Box, do: defstruct([:content])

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
        case BitNexusLedger.record_transaction(@record, urls: [serve(responses)]) do
          {:ok, _} -> :ok
          {:unknown, %{type: :unknown}} -> :unknown
          {:error, %{type: type}} when type != :unknown -> type
        end

      assert {responses, outcome} == {responses, expected}
    end
  end

  test "Retry-After has seconds, or a date that is relative to the sender's clock" do
    noon = "Tue, 05 Jan 2027 12:00:00 GMT"

    for {text, expected} <- [
          {"3", 3},
          {"Tue, 05 Jan 2027 12:01:04 GMT", 64},
          {"Tue, 05 Jan 2027 11:59:59 GMT", -1},
          {"Tue, 32 Jan 2027 12:00:00 GMT", nil},
          {"-5", nil},
          {"1x", nil}
        ] do
      response = %BitNexusLedger.Response{headers: %{"retry-after" => text, "date" => noon}}
      assert {text, BitNexusLedger.Response.retry_after_s(response)} == {text, expected}
    end
  end

  test "a Retry-After beyond the deadline excludes all nodes after a 429, and else its node" do
    body = ~s({"type": "urn:bitnexus:problem:unavailable", "detail": "", "retry_after_s": 99})
    date = "retry-after: Fri, 01 Jan 2100 00:00:00 GMT\r\n"

    for {refusal, expected} <- [
          {problem(429, "queue-full", "retry-after: 99\r\n"), :error},
          {problem(429, "queue-full", date), :error},
          {problem(503, "unavailable", "retry-after: 99\r\n"), :ok},
          {problem(503, "unavailable", date), :ok},
          {response(503, body), :ok}
        ] do
      urls = [
        serve([refusal, problem(403, "forbidden")]),
        serve([problem(503, "unavailable"), response(201, @receipt)])
      ]

      options = [urls: urls, attempt_timeout_ms: 30_000]
      {tag, result} = BitNexusLedger.record_transaction(@record, options)
      assert {refusal, tag} == {refusal, expected}
      assert tag == :ok or result.type == :unavailable
    end
  end

  test "a call waits for a Retry-After that fits" do
    url = serve([problem(503, "unavailable", "retry-after: 1\r\n"), response(201, @receipt)])
    began = System.monotonic_time(:millisecond)
    assert {:ok, _} = BitNexusLedger.record_transaction(@record, urls: [url])
    assert System.monotonic_time(:millisecond) - began >= 1_000
  end

  test "BITNEXUS_INCARNATION applies unless an option overrides it or names another cluster" do
    on_exit(fn ->
      Enum.each(~w(BITNEXUS_CLUSTER_ID BITNEXUS_INCARNATION), &System.delete_env/1)
    end)

    for {cluster_id, options, expected} <- [
          {"", [cluster_id: "a"], "b"},
          {"a", [], "b"},
          {"a", [cluster_id: "A"], "b"},
          {"a", [incarnation: "c"], "c"},
          {"a", [cluster_id: "d"], nil}
        ] do
      System.put_env(%{"BITNEXUS_CLUSTER_ID" => cluster_id, "BITNEXUS_INCARNATION" => "b"})
      config = BitNexusLedger.Config.load!([urls: ["http://127.0.0.1:1"]] ++ options)
      assert {options, config.incarnation} == {options, expected}
    end
  end

  test "a declined group has the same error with the status 200 or 409" do
    id = BitNexusLedger.Id.generate()
    cause = %{"id" => id, "status" => "declined", "reason" => "frozen", "detail" => "frozen"}
    problem = %{type: "urn:bitnexus:problem:declined", detail: "", id: id, results: [cause]}
    group = [atomic: true, operations: [%{transfer: [id: id]}]]

    for {status, body} <- [{200, %{results: [cause]}}, {409, problem}] do
      url = serve([response(status, JSON.encode!(body))])

      assert {:error, %{type: :declined, problem: ^cause}} =
               BitNexusLedger.write(["operations"], group, urls: [url])
    end
  end

  test "a group in a batch gets one generated id, and has one result for each member" do
    batch = [operations: [%{atomic: [%{open: %{}}, %{open: %{}}]}]]
    options = [urls: [serve([response(200, ~s({"results": [{}]})), problem(403, "forbidden")])]]
    assert {:unknown, %{fields: sent}} = BitNexusLedger.write(["operations"], batch, options)
    assert [%{"atomic" => [%{"open" => %{"id" => _}}, second]}] = sent["operations"]
    assert second == %{"open" => %{}}
  end

  test "a write is retried before its timeout if a reused connection closes" do
    url = serve([{:close_after_reuse, response(201, @receipt)}, response(201, @receipt)])
    options = [urls: [url], timeout_ms: 30_000, attempt_timeout_ms: 30_000]
    for _ <- 1..2, do: assert({:ok, _} = BitNexusLedger.record_transaction(@record, options))
  end

  test "a write that was never sent is unavailable" do
    {:ok, listener} = :gen_tcp.listen(0, ip: :loopback)
    {:ok, port} = :inet.port(listener)
    options = [urls: ["https://127.0.0.1:#{port}"], timeout_ms: 200]
    assert {:error, %{type: :unavailable}} = BitNexusLedger.record_transaction(@record, options)
    :gen_tcp.close(listener)
    assert {:error, %{type: :unavailable}} = BitNexusLedger.record_transaction(@record, options)
  end

  test "timeouts leave no message in the caller's mailbox" do
    options = [urls: [serve([])], timeout_ms: 2]
    for _ <- 1..100, do: assert({:error, _} = BitNexusLedger.account("ada", [], options))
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
      {result, log} = with_log(fn -> BitNexusLedger.record_transaction(@record, options) end)
      refute inspect({result, BitNexusLedger.Config.load!(options)}) <> log =~ "secret"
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
          max_connections: 0,
          json_library: Missing
        ] do
      error =
        assert_raise ArgumentError, fn ->
          BitNexusLedger.activity([], [{:urls, [serve([])]}, option])
        end

      assert error.message =~ inspect(name)
      refute error.message =~ "secret"
    end
  end

  test "invalid input is rejected with its cause" do
    for {result, cause} <- [
          {BitNexusLedger.transfer(amount: 19.99), "not 19.99"},
          {BitNexusLedger.transfer(amount: 1999), "not 1999"},
          {BitNexusLedger.transfer(hold_s: nil), "hold_s"},
          {BitNexusLedger.transfer(id: nil), "id must not be nil"},
          {BitNexusLedger.open_account(floor: nil), "floor"},
          {BitNexusLedger.reverse("order-1", postings: nil), "postings"},
          {BitNexusLedger.reverse("order-1", amount: nil), "not nil"},
          {BitNexusLedger.reverse("..", []), ~s("..")},
          {BitNexusLedger.transactions(nil), "nil"},
          {BitNexusLedger.activity(under: nil), "under"},
          {BitNexusLedger.account("ada", token: "secret"), "token is a setting"},
          {BitNexusLedger.transfer(id: 1, token: "secret"), "token is a setting"},
          {:ledger_server.record_transaction("text"), "must be a map"},
          {:ledger_server.record_transaction(a: [b: {1, 2}]), "fields.a.b has no JSON form"},
          {:ledger_server.record_transaction(hash: <<255>>), "fields.hash is not UTF-8"},
          {:ledger_server.record_transaction(at: {{2026, 2, 30}, {0, 0, 0}}), "not a valid date"},
          {:ledger_server.record_transaction(a: %{__struct__: Ecto.Changeset}), "Changeset"},
          {:ledger_server.record_transaction(%Refund{key: 1}), "key is redacted"},
          {BitNexusLedger.reverse("order-1", %Refund{key: 1}), "key is redacted"},
          {BitNexusLedger.write(["operations"], operations: [%{void: %Refund{}}]), "redacted"},
          {BitNexusLedger.activity(%Refund{}), "key is redacted"},
          {:ledger_server.record_transaction(%Form{key: 1}), "key is redacted or virtual"},
          {BitNexusLedger.reverse("order-1", %Form{id: 1, amount: "1"}), "Map.take/2"},
          {:ledger_server.record_transaction(Map.put(%Form{}, "key", 1)), ~s("key" twice)},
          {:ledger_server.record_transaction(span: 1..2), "is a Range"},
          {:ledger_server.record_transaction(%{"a" => 1, a: 2}), ~s("a" twice)}
        ] do
      assert {:error, %BitNexusLedger.Error{type: :rejected, message: message}} = result
      assert message =~ cause
    end
  end

  test "undefined and null are missing values in fields, names, filters and settings" do
    for missing <- [nil, :undefined, :null] do
      for {result, cause} <- [
            {BitNexusLedger.transfer(id: missing), "id must not be nil"},
            {BitNexusLedger.transfer(key: missing), "key must not be nil"},
            {BitNexusLedger.transfer(to: missing), "to must not be nil"},
            {BitNexusLedger.void(missing, []), "cannot be used as a name"},
            {BitNexusLedger.activity(under: missing), "under"},
            {:ledger_server.record_transaction(user_id: missing), "user_id must not be nil"}
          ] do
        assert {:error, %{type: :rejected, message: message}} = result
        assert message =~ cause
      end

      assert %{token: nil, ca_file: nil} =
               BitNexusLedger.Config.load!(urls: [serve([])], token: missing, ca_file: missing)

      fields = [memo: missing, metadata: missing, postings: [[account: missing]]]
      options = [urls: [serve([:close, problem(403, "forbidden")])]]
      assert {:unknown, %{fields: sent}} = BitNexusLedger.transfer(fields, options)
      assert %{"memo" => nil, "metadata" => nil, "postings" => [%{"account" => nil}]} = sent
    end
  end

  test "a redacted field is never sent, at any depth, and all other data is sent" do
    :rand.seed(:exsss, 1)

    for _ <- 1..25 do
      {profile, plain} = nested(4)
      user = %User{id: 1, password: "secret", profile: profile}
      expected = %{"id" => 1, "profile" => plain}
      write = &BitNexusLedger.write(["operations"], [operations: [%{transfer: &1}]], &2)

      for {call, path} <- [
            {&BitNexusLedger.record_transaction([payload: user], &1), ["payload"]},
            {&BitNexusLedger.transfer([metadata: user], &1), ["metadata"]},
            {&write.([metadata: user], &1), ["operations", Access.at(0), "transfer", "metadata"]}
          ] do
        assert {:unknown, error} = call.(urls: [serve([response(302, "")])])
        assert_received {:request, request}
        [_head, body] = String.split(request, "\r\n\r\n")
        assert get_in(JSON.decode!(body), path) == expected
        refute inspect(error, limit: :infinity) =~ "secret"
      end
    end
  end

  test "a request from a schema's struct has its added keys, and no unset or unrelated virtual field" do
    refund = Map.put(%Form{id: "refund-1", confirmed: true}, :memo, "late")
    BitNexusLedger.reverse("order-1", refund, urls: [serve([response(302, "")])])
    assert_received {:request, request}
    [_head, body] = String.split(request, "\r\n\r\n")
    assert JSON.decode!(body) == %{"id" => "refund-1", "memo" => "late"}
  end

  test "an error never shows a redacted field, wherever its struct is passed" do
    user = %User{id: 1, password: "secret"}

    for value <- [user, {:ok, user}, [1, {1, 2, user}], %{user => 1}, MapSet.new([user])],
        result <- [
          BitNexusLedger.account(value),
          BitNexusLedger.read(value),
          BitNexusLedger.activity(under: value),
          BitNexusLedger.activity(metadata: value),
          BitNexusLedger.transfer(amount: value),
          :ledger_server.record_transaction(a: {:ok, value}),
          :ledger_server.record_transaction(a: Map.put(user, "virtual_password", "secret"))
        ] do
      assert {:error, %{type: :rejected} = error} = result
      refute inspect(error, limit: :infinity) =~ "secret"
    end
  end

  test "a receipt is declined only by the decline of its own id" do
    [own, other] = for _ <- 1..2, do: BitNexusLedger.Id.generate()
    decline = &response(409, JSON.encode!(%{type: "urn:bitnexus:problem:declined", id: &1}))

    for {path, id, expected} <- [
          {["receipts", own], own, :declined},
          {["receipts", own], other, :rejected},
          {["transfers", own], own, :rejected}
        ] do
      url = serve([decline.(id), problem(403, "forbidden")])
      assert {:error, %{type: ^expected}} = BitNexusLedger.read(path, [], urls: [url])
    end
  end

  test "json_null is null as a whole payload, and text inside a payload" do
    for {payload, sent} <- [{:json_null, "null"}, {[:json_null], ~s(["json_null"])}] do
      options = [urls: [serve([response(201, @receipt)])]]
      {:ok, _} = BitNexusLedger.record_transaction([key: 1, payload: payload], options)
      assert_received {:request, request}
      assert request =~ ~s("payload":#{sent})
    end
  end

  test "a batch is repeated with the same ids until each operation has an outcome" do
    [posted, unknown, forbidden, conflict] =
      for item <- [
            %{status: :posted},
            failed(503, "unknown"),
            failed(403, "forbidden"),
            failed(409, "conflict")
          ],
          do: response(200, JSON.encode!(%{results: [%{status: :posted}, item]}))

    batch = [transfers: [[key: 1], [key: 2]]]

    for {responses, expected} <- [
          {[forbidden], :partial},
          {[unknown, posted], :ok},
          {[unknown, conflict], :partial},
          {[unknown, forbidden], :unknown},
          {[response(200, ~s({"results": [{}]})), problem(403, "forbidden")], :unknown}
        ] do
      {tag, _} = BitNexusLedger.write(["transfers", "batch"], batch, urls: [serve(responses)])
      assert {responses, tag} == {responses, expected}
    end
  end

  test "the decline or the conflict of another request does not settle a write" do
    [own, other] = for _ <- 1..2, do: BitNexusLedger.Id.generate()
    one = &%{type: "urn:bitnexus:problem:#{&1}", detail: "", id: &2}
    all = &%{type: "urn:bitnexus:problem:#{&1}", detail: "", receipts: [one.(&1, &2)]}
    group = [atomic: true, operations: [%{transfer: [id: own]}]]

    for type <- [:declined, :conflict],
        {path, fields, body, expected} <- [
          {["transfers"], [id: own], one.(type, own), type},
          {["transfers"], [id: own], one.(type, other), :unknown},
          {["operations"], group, one.(type, other), :unknown},
          {["transfers", "batch"], [transfers: [[id: own]]], one.(type, other), :unknown},
          {["transaction-batches"], [transactions: [[id: own]]], all.(type, other), :unknown},
          {["transaction-batches"], [transactions: [[id: own]]], all.(type, own), type}
        ] do
      url = serve([response(409, JSON.encode!(body)), problem(403, "forbidden")])
      {_tag, error} = BitNexusLedger.write(path, fields, urls: [url])
      assert {path, body, error.type} == {path, body, expected}
    end
  end

  test "an unknown outcome has the generated ids of a batch, and one id for each group" do
    fields = [
      operations: [%{open: %{}}, %{open: [id: 7]}],
      groups: [[%{open: %{}}, %{open: %{}}], [%{open: %{}}, %{open: [id: 8]}]]
    ]

    options = [urls: [serve([:close, problem(403, "forbidden")])]]
    assert {:unknown, %{fields: sent}} = BitNexusLedger.write(["operations"], fields, options)

    ids =
      for list <- [sent["operations"] | sent["groups"]], do: Enum.map(list, & &1["open"]["id"])

    assert [[<<_::binary-36>>, "7"], [<<_::binary-36>>, nil], [nil, "8"]] = ids
  end

  test "the general functions reject invalid input" do
    refund = &BitNexusLedger.write(["operations"], operations: [%{reverse: &1}])

    for {result, cause} <- [
          {refund.(original: "a", amount: :undefined), "not nil"},
          {refund.(id: :null), "id must not be nil"},
          {refund.(id: :json_null), "id must not be null"},
          {refund.("a"), "must be a map"},
          {BitNexusLedger.write(["operations"], operations: [open: []]), "must be a list"},
          {BitNexusLedger.write(["transfers", "batch"], transfers: [[amount: 1.5]]), "not 1.5"},
          {BitNexusLedger.write(["tokens"], name: "a"), "takes no id"},
          {BitNexusLedger.read("accounts/ada"), "must be a list"},
          {BitNexusLedger.read(["events"]), "events/2"},
          {BitNexusLedger.read(["activity"], under: :json_null), "under"},
          {BitNexusLedger.read(["activity"], timeout_ms: 0), "timeout_ms"}
        ] do
      assert {:error, %{type: :rejected, message: message}} = result
      assert message =~ cause
    end

    assert_raise BitNexusLedger.Error, ~r/from is required/, fn -> BitNexusLedger.events([]) end
  end

  test "pages are lazy, and a response without a cursor does not end them silently" do
    page = response(200, ~s({"next": "a"}))
    pages = &BitNexusLedger.pages(["users"], [], urls: [serve(&1)])
    assert [_, _] = Enum.take(pages.([page, page]), 2)
    other = response(200, ~s({"users": []}))
    assert_raise BitNexusLedger.Error, ~r/no page/, fn -> Enum.to_list(pages.([page, other])) end
  end

  test "events resume after the last complete block, until the position is lost" do
    head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n"
    block = &~s(id: #{&1}\ndata: {"index": #{&1}, "hash": "h#{&1}"}\n\n)
    problem = &~s(event: problem\ndata: {"status": #{&1}, "detail": "cause #{&1}"}\n\n)

    url =
      serve([
        head <> ": alive\n\n" <> block.(1) <> String.slice(block.(2), 0..-2//1),
        head <> block.(2) <> "event: progress\n" <> block.(5) <> problem.(503),
        head <> problem.(410)
      ])

    assert_raise BitNexusLedger.Error, "cause 410", fn ->
      Enum.each(BitNexusLedger.events([from: 1], urls: [url]), &send(self(), &1["index"]))
    end

    for index <- [1, 2, 5], do: assert_received(^index)

    for query <- ["from=1", "from=2&previous_hash=h1", "from=6&previous_hash=h5"] do
      assert_received {:request, request}
      assert request =~ "/events?#{query} "
    end

    refute_received _
  end

  test "an outage's error has the node's explanation, although the last attempt has none" do
    body = ~s({"type": "urn:bitnexus:problem:unavailable", "detail": "no leader"})
    options = [urls: [serve([response(503, body), response(302, "")])]]
    assert {:error, %{type: :unavailable} = error} = BitNexusLedger.account("ada", [], options)
    assert error.message =~ ~r/no leader.*status 302/
    assert_received {:request, "GET /api/v1/ledger/accounts/ada?timeout_ms=1500 " <> _}
  end

  test "calls and failed attempts emit telemetry events" do
    Process.put(:telemetry, true)
    url = serve([:close, problem(409, "conflict")])
    BitNexusLedger.record_transaction(@record, urls: [url])
    assert_received {[:bitnexus_ledger, :attempt, :failure], %{url: ^url, method: "POST"}}

    assert_received {[:bitnexus_ledger, :call, :stop],
                     %{path: ["transactions"], outcome: :conflict}}
  end

  test "a webhook needs a recent signature of its id, time and body" do
    [secret, other] =
      for byte <- ["a", "b"], do: "whsec_" <> Base.encode64(String.duplicate(byte, 32))

    signed = fn age_s ->
      time = System.os_time(:second) - age_s
      mac = :crypto.mac(:hmac, :sha256, String.duplicate("a", 32), "msg_1.#{time}.{}")

      %{
        "Webhook-Id" => "msg_1",
        "webhook-timestamp" => "#{time}",
        "webhook-signature" => "v1,x v1,#{Base.encode64(mac)}"
      }
    end

    assert {:ok, %{}} = BitNexusLedger.verify_webhook("{}", signed.(0), "#{other} #{secret}")

    for {body, headers, secret} <- [
          {"{ }", signed.(0), secret},
          {"{}", signed.(0), other},
          {"{}", %{signed.(0) | "Webhook-Id" => "msg_2"}, secret},
          {"{}", %{signed.(400) | "webhook-timestamp" => "#{System.os_time(:second)}"}, secret},
          {"{}", signed.(400), secret},
          {"{}", signed.(-400), secret},
          {"{}", [], secret}
        ] do
      assert {:error, %{type: :rejected}} = BitNexusLedger.verify_webhook(body, headers, secret)
    end

    for secret <- [nil, "", "whsec_", "password"] do
      assert_raise ArgumentError, fn ->
        BitNexusLedger.verify_webhook("{}", signed.(0), secret)
      end
    end
  end

  # Returns a random term, and the JSON value that it must become.
  defp nested(0), do: {"text", "text"}

  defp nested(depth) do
    {term, plain} = nested(depth - 1)
    secret = Enum.random(["secret", <<255, "secret">>, {:secret}, %{secret: 1}])

    Enum.random([
      {%User{id: 2, password: secret, profile: term}, %{"id" => 2, "profile" => plain}},
      {Map.put(%User{password: secret}, Enum.random([:added, "added"]), term),
       %{"id" => nil, "profile" => nil, "added" => plain}},
      {%Box{content: term}, %{"content" => plain}},
      {%{password: term}, %{"password" => plain}},
      {[payload: term], %{"payload" => plain}},
      {[1, term], [1, plain]}
    ])
  end

  defp failed(status, type),
    do: %{status: :failed, problem: %{type: "urn:bitnexus:problem:#{type}", status: status}}
end
