defmodule BitNexusLedger.ClusterTest do
  @moduledoc "The client against three real nodes with TLS and tokens."
  use ExUnit.Case
  @moduletag :cluster

  defmodule Item, do: defstruct([:name])

  defmodule Login do
    @moduledoc "Stands in for a schema that reports only its fields. `password` is virtual."
    defstruct [:user_id, password: "secret"]
    def __schema__(:fields), do: [:user_id]
  end

  defmodule Sale do
    @moduledoc "Stands in for an Ecto schema."
    defstruct [:user_id, :key, :items, :card, :customer, __meta__: {:not, :json}]
    def __schema__(:fields), do: [:user_id, :key, :items, :card]
    def __schema__(:redact_fields), do: [:card]
    def __schema__(:associations), do: [:customer]
  end

  setup do
    setup = JSON.decode!(System.fetch_env!("SETUP"))
    config = [urls: setup["urls"], token: setup["token"], ca_file: setup["ca_file"]]
    Application.put_all_env(bitnexus_ledger: config)

    on_exit(fn ->
      control("heal")
      for {name, _} <- config, do: Application.delete_env(:bitnexus_ledger, name)
    end)

    user = System.os_time()
    {:ok, _} = BitNexusLedger.open_account(account: user, currency: :EUR)
    %{setup: setup, user: user, deposit: [from: :bank, to: user, amount: "1.00", currency: :EUR]}
  end

  test "the old call converts Elixir and Erlang terms", %{user: user} do
    data = [
      user_id: user,
      id: 5,
      amount: %Decimal{coef: 1, exp: 2},
      times: [{{2026, 3, 2}, {9, 30, 0}}, ~U[2026-03-02 09:30:00.5Z], ~D[2026-03-02]],
      levels: %{1 => [tags: [:gold, "Zoë", nil, true], rate: 1 / 7]}
    ]

    assert {:ok, %{"id" => id}} = :ledger_server.record_transaction(data)
    assert [%{"id" => ^id, "kind" => "transaction", "payload" => payload}] = records("#{user}")

    assert payload == %{
             "id" => 5,
             "amount" => "100",
             "times" => ["2026-03-02T09:30:00", "2026-03-02T09:30:00.5Z", "2026-03-02"],
             "levels" => %{"1" => %{"tags" => ["gold", "Zoë", nil, true], "rate" => 1 / 7}}
           }
  end

  test "undefined and null are no keys, and stay text in a payload", %{user: user} do
    for missing <- [:undefined, :undefined, :null, :null] do
      data = %{user_id: user, key: missing, kind: missing, id: :undefined, list: [:null, nil]}
      assert {:ok, _} = :ledger_server.record_transaction(data)
    end

    assert {:ok, %{"transactions" => [record, _, _, _]}} =
             BitNexusLedger.transactions(user, after: :undefined, kind: :transaction)

    assert record["payload"] == %{"id" => "undefined", "list" => ["null", nil]}
  end

  test "keys that are added to a schema's struct take effect", %{user: user} do
    sale = Map.merge(%Login{user_id: user}, %{key: "k", kind: :sale, total: "9.99"})
    assert {:ok, receipt} = :ledger_server.record_transaction(sale)
    assert {:ok, ^receipt} = :ledger_server.record_transaction(sale)
    assert [%{"kind" => "sale", "payload" => payload}] = records(user)
    assert payload == %{"total" => "9.99"}
  end

  test "a struct is recorded without its associations and redacted fields", %{user: user} do
    sale = %Sale{user_id: user, key: 1, items: [%Item{name: :tea}], card: "4242"}
    assert {:ok, receipt} = :ledger_server.record_transaction(sale)
    assert {:ok, ^receipt} = :ledger_server.record_transaction(%{sale | customer: %Item{}})
    assert [%{"payload" => payload}] = records(user)
    assert payload == %{"items" => [%{"name" => "tea"}]}
  end

  test "every kind of payment can be forced", %{user: user} do
    debit = [from: user, to: :bank, amount: "5.00", currency: :EUR, force: true]
    assert {:ok, %{"forced" => true, "id" => paid}} = BitNexusLedger.transfer(debit)

    assert {:ok, %{"forced" => true, "id" => hold}} =
             BitNexusLedger.transfer([hold_s: 600] ++ debit)

    part = [amount: "20.00", force: true]

    assert {:ok, %{"forced" => true}} =
             BitNexusLedger.write(["transfers", hold, "increase"], part)

    assert {:ok, void} = BitNexusLedger.void(hold, [])
    refute is_map_key(void, "forced")
    assert {:ok, %{"forced" => true}} = BitNexusLedger.capture(hold, part)
    assert {:ok, %{"forced" => true}} = BitNexusLedger.reverse(paid, force: true)

    for options <- [[dry_run: true], [atomic: true], []] do
      assert {:ok, %{"results" => [%{"forced" => true}]}} =
               BitNexusLedger.write(["operations"], [operations: [%{transfer: debit}]] ++ options)
    end

    assert {:ok, %{"balance" => "-30.00"}} = BitNexusLedger.account(user)
    assert {:ok, %{"transfers" => found}} = BitNexusLedger.activity(under: user, forced: true)
    assert length(found) == 7
  end

  test "every route that reads is reachable", %{setup: setup, user: user, deposit: deposit} do
    group = [atomic: true, operations: [%{transfer: deposit}, %{transfer: deposit}]]
    {:ok, %{"results" => [%{"id" => transfer}, _]}} = BitNexusLedger.write(["operations"], group)
    {:ok, %{"id" => record}} = :ledger_server.record_transaction(user_id: user, key: 1)

    queries = %{
      "transactions-by-key" => [key: 1],
      "consistency" => [from: 1],
      "transfers" => [reference: 1]
    }

    assert length(setup["read_routes"]) > 30

    for [first | rest] = route <- setup["read_routes"] do
      id = if route in [~w(transactions-by-id {id}), ~w(proofs {id})], do: record, else: transfer
      values = %{"{id}" => id, "{index}" => 1, "{account}" => user, "{user_id}" => user}
      query = if rest == [] or first != "transfers", do: queries[first]
      result = BitNexusLedger.read(Enum.map(route, &Map.get(values, &1, &1)), query || [])
      assert {^route, {:ok, _}} = {route, result}
    end
  end

  test "pages follows every paged route to its end, while the chain grows", context do
    %{user: user, deposit: deposit} = context
    {:ok, %{"id" => hold}} = BitNexusLedger.transfer([hold_s: 600, reference: user] ++ deposit)

    for _ <- 1..3 do
      {:ok, _} = BitNexusLedger.transfer([hold_s: 600, reference: user] ++ deposit)
      {:ok, _} = BitNexusLedger.transfer(deposit)
      {:ok, _} = BitNexusLedger.write(["transfers", hold, "increase"], amount: "1")
      {:ok, _} = :ledger_server.record_transaction(user_id: user, amount: "1")
    end

    values = %{"{id}" => hold, "{index}" => 1, "{account}" => user, "{user_id}" => user}
    filters = %{["transfers"] => [reference: user], ["activity"] => [under: user]}
    proof = ["accounts", user, "proof"]

    routes =
      for route <- context.setup["read_routes"],
          path = Enum.map(route, &Map.get(values, &1, &1)),
          do: {path, filters[route] || []}

    paged =
      for {path, query} <- routes ++ [{proof, by: :date}, {proof, by: :date, short: true}],
          {:ok, %{"next" => next}} when next != nil <- [
            BitNexusLedger.read(path, [limit: 1] ++ query)
          ] do
        # Each new block changes the default `size` of a proof.
        grow = fn _page -> if path == proof, do: {:ok, _} = BitNexusLedger.transfer(deposit) end
        pages = path |> BitNexusLedger.pages([limit: 1] ++ query) |> Stream.each(grow)
        assert [_, _ | _] = pages = Enum.to_list(pages)
        assert pages == Enum.uniq(pages)
        assert [_one_size] = Enum.uniq_by(pages, & &1["size"])
        path
      end

    assert Enum.count(paged, &(&1 == proof)) == 3
    assert length(paged) > 12
  end

  test "the receipt of each kind of decline is that decline", %{user: user, deposit: deposit} do
    payout = [from: user, to: :bank, amount: "5", currency: :EUR]
    group = &[atomic: true, operations: [%{transfer: [id: &1] ++ deposit}, %{transfer: payout}]]
    uuid = &BitNexusLedger.Id.generate/0
    record = [user_id: user, kind: :login, payload: %{}, if_last: uuid.()]

    for {id, write, reason} <- [
          {"#{user}-a", &BitNexusLedger.transfer([id: &1] ++ payout), "insufficient_funds"},
          {uuid.(), &BitNexusLedger.transfer([id: &1] ++ payout), "insufficient_funds"},
          {"#{user}-b", &BitNexusLedger.void("missing", id: &1), "unknown_transfer"},
          {"#{user}-c", &BitNexusLedger.write(["operations"], group.(&1)), "group_declined"},
          {"#{user}-d", &BitNexusLedger.open_account(id: &1, account: user, currency: :USD),
           "account_exists"},
          {uuid.(), &BitNexusLedger.record_transaction([id: &1] ++ record), "condition_failed"}
        ] do
      assert {:error, %{type: :declined}} = write.(id)

      assert {:error, %{type: :declined, problem: %{"reason" => ^reason}}} =
               BitNexusLedger.read(["receipts", id])
    end
  end

  test "the general write reaches the other routes", %{user: user, deposit: deposit} do
    assert {:ok, %{"results" => [%{"id" => hold}, %{"status" => "declined"}]}} =
             BitNexusLedger.write(["transfers", "batch"],
               transfers: [[hold_s: 60] ++ deposit, Keyword.put(deposit, :to, "missing")]
             )

    assert {:ok, %{"kind" => "increase"}} =
             BitNexusLedger.write(["transfers", hold, "increase"], amount: "1")

    assert {:ok, %{"frozen" => "all"}} = BitNexusLedger.write(["accounts", user], frozen: :all)

    group = [atomic: true, operations: [%{void: [original: hold]}, %{transfer: deposit}]]

    assert {:error, %{type: :declined, problem: %{"reason" => "account_frozen"}}} =
             BitNexusLedger.write(["operations"], group)

    assert {:ok, %{"dry_run" => true}} =
             BitNexusLedger.write(["operations"], [dry_run: true] ++ group)

    first = &%{user_id: user, kind: :signup, payload: %{}, key: &1, if_last: :json_null}

    assert {:ok, %{"receipts" => [%{"index" => _}, %{"reason" => "condition_failed"}]}} =
             BitNexusLedger.write(["transaction-batches"], transactions: [first.(1), first.(2)])

    assert {:error, %{type: :declined, problem: %{"receipts" => [_, _]}}} =
             BitNexusLedger.write(["transaction-batches"],
               transactions: [first.(3), Map.delete(first.(4), :key)]
             )
  end

  test "events continue once and in order although their node is killed", %{user: user} do
    Application.put_env(:bitnexus_ledger, :urls, urls_from_leader())

    record =
      &:ledger_server.record_transaction(
        user_id: user,
        n: &1,
        text: String.duplicate("a", 60_000)
      )

    {:ok, %{"index" => first}} = record.(1)

    numbers =
      BitNexusLedger.events(from: first, user_prefix: user)
      |> Stream.flat_map(& &1["transactions"])
      |> Stream.map(& &1["payload"]["n"])
      |> Stream.each(&if(&1 == 2, do: control("kill_leader")))
      |> Stream.each(&({:ok, _} = record.(&1 + 1)))

    assert Enum.take(numbers, 4) == [1, 2, 3, 4]
    refute_received _
  end

  test "names and ids stay text in paths and queries", %{deposit: deposit} do
    for text <- [
          "a/../b",
          "a b+c",
          "%2E%2E",
          "?x=1&y#z",
          "Zoë 🙂",
          "{0A90A5D0C8E27CC08A9B1D2E3F405162}"
        ] do
      assert {:ok, %{"id" => id}} = :ledger_server.record_transaction(user_id: text, kind: text)

      assert {:ok, %{"transactions" => [%{"id" => ^id}]}} =
               BitNexusLedger.transactions(text, kind: text)

      assert {:ok, %{"id" => id}} = BitNexusLedger.transfer([id: text, hold_s: 600] ++ deposit)
      assert {:ok, _} = BitNexusLedger.void(text, [])
      assert {:ok, %{"id" => ^id, "status" => "voided"}} = BitNexusLedger.get_transfer(text)
    end
  end

  test "each refusal has its type", %{user: user, setup: setup} do
    payout = %{id: user, from: user, to: :bank, amount: "5", currency: :EUR}

    assert {:error, %{type: :declined, problem: %{"reason" => "insufficient_funds"}}} =
             BitNexusLedger.transfer(payout)

    assert {:error, %{type: :conflict}} = BitNexusLedger.transfer(%{payout | amount: "6"})
    members = [%{transfer: %{payout | id: "#{user}-new"}}, %{transfer: payout}]

    assert {:error, %{type: :conflict}} =
             BitNexusLedger.write(["operations"], atomic: true, operations: members)

    record = %{id: BitNexusLedger.Id.generate(), user_id: user, kind: :login, payload: %{}}
    {:ok, _} = BitNexusLedger.record_transaction(record)

    assert {:error, %{type: :conflict}} =
             BitNexusLedger.write(["transaction-batches"], transactions: [%{record | kind: :out}])

    assert {:error, %{type: :declined}} =
             BitNexusLedger.open_account(account: user, currency: :USD)

    assert {:error, %{type: :rejected}} =
             BitNexusLedger.open_account(account: "f", currency: :EUR, floor: -0.1)

    assert {:error, %{type: :rejected}} = :ledger_server.record_transaction(kind: :login)
    assert {:error, %{type: :not_found}} = BitNexusLedger.account("missing")

    assert {:error, %{type: :rejected}} =
             BitNexusLedger.account(user, [], urls: [hd(setup["urls"]) <> "/wrong"])
  end

  test "pins select the cluster and its incarnation", %{setup: setup} do
    for name <- [:cluster_id, :incarnation], own = Map.fetch!(setup, "#{name}") do
      other = String.replace(own, ~r/./, "1")
      assert {:ok, _} = BitNexusLedger.account(:bank, [], [{name, own}])

      assert {:error, %{problem: %{"status" => 421}}} =
               BitNexusLedger.account(:bank, [], [{name, other}])
    end
  end

  test "BITNEXUS_CLUSTER_ID applies unless an option overrides it", %{setup: setup} do
    System.put_env("BITNEXUS_CLUSTER_ID", String.duplicate("1", 64))
    on_exit(fn -> System.delete_env("BITNEXUS_CLUSTER_ID") end)
    assert {:error, %{problem: %{"status" => 421}}} = BitNexusLedger.account(:bank)
    assert {:ok, _} = BitNexusLedger.account(:bank, [], cluster_id: setup["cluster_id"])
  end

  test "a token needs the right and the scope", %{setup: setup, deposit: deposit} do
    for {token, status} <- [{nil, 401}, {"wrong", 401}, {setup["shop_token"], 403}] do
      assert {:error, %{type: :rejected, problem: %{"status" => ^status}}} =
               BitNexusLedger.transfer(deposit, token: token)
    end

    payment = Keyword.merge(deposit, from: "shop:a0", to: "shop:a1")
    assert {:ok, _} = BitNexusLedger.transfer(payment, token: setup["shop_token"])
  end

  test "TLS refuses a wrong CA and a wrong name, although a verified connection is open",
       context do
    renamed = for url <- context.setup["urls"], do: String.replace(url, "127.0.0.1", "localhost")

    for {options, cause} <- [
          {[ca_file: context.setup["other_ca_file"]], "Unknown CA"},
          {[ca_file: nil], "Unknown CA"},
          {[urls: renamed], "hostname_check_failed"}
        ] do
      assert {:error, %{type: :unavailable} = error} =
               BitNexusLedger.transfer(context.deposit, options)

      assert error.message =~ cause
    end

    assert {:ok, %{"balance" => "0.00"}} = BitNexusLedger.account(context.user)
  end

  test "concurrent writes are recorded once although the leader is killed", context do
    Application.put_env(:bitnexus_ledger, :urls, urls_from_leader())

    concurrently(1..200, 20, fn n ->
      if n == 50, do: control("kill_leader")
      assert {:ok, _} = :ledger_server.record_transaction(user_id: context.user, n: n)
      assert {:ok, _} = BitNexusLedger.transfer(context.deposit)
    end)

    assert Enum.sort(for one <- records(context.user), do: one["payload"]["n"]) ==
             Enum.to_list(1..200)

    assert {:ok, %{"balance" => "200.00"}} = BitNexusLedger.account(context.user)
  end

  test "a call leaves a frozen leader, and later calls avoid that node", context do
    Application.put_env(:bitnexus_ledger, :urls, urls_from_leader())
    assert {:ok, _} = BitNexusLedger.transfer(context.deposit)
    control("freeze_leader")
    assert {:ok, _} = BitNexusLedger.transfer(context.deposit)
    assert {:ok, _} = BitNexusLedger.transfer(context.deposit, attempt_timeout_ms: 60_000)
    control("heal")
    assert {:ok, %{"balance" => "3.00"}} = BitNexusLedger.account(context.user)
    refute_received _
  end

  test "lost responses give an unknown outcome, which the error's fields settle", context do
    Application.put_all_env(
      bitnexus_ledger: [urls: context.setup["proxy_urls"], timeout_ms: 1_500]
    )

    control("drop_responses")
    record = :ledger_server.record_transaction(user_id: context.user, n: 1)
    transfer = BitNexusLedger.transfer(context.deposit)
    Application.delete_env(:bitnexus_ledger, :timeout_ms)
    control("heal")

    assert {{:unknown, record}, {:unknown, transfer}} = {record, transfer}
    assert {:ok, _} = :ledger_server.record_transaction(record.fields)
    assert {:ok, _} = BitNexusLedger.transfer(transfer.fields)
    assert [%{"payload" => %{"n" => 1}}] = records(context.user)
    assert {:ok, %{"balance" => "1.00"}} = BitNexusLedger.account(context.user)
  end

  test "concurrent calls share no connection, and later calls reuse the connections", context do
    options = [urls: context.setup["proxy_urls"], attempt_timeout_ms: 60_000]
    pay = fn _ -> assert {:ok, _} = BitNexusLedger.transfer(context.deposit, options) end
    pay.(0)
    control("wait_for_50_requests")
    concurrently(1..50, 50, pay)
    connections = control("count_connections")
    Enum.each(1..10, pay)
    assert control("count_connections") == connections
  end

  defp urls_from_leader do
    urls = control("urls_from_leader")
    :persistent_term.erase({BitNexusLedger.Call, urls})
    urls
  end

  defp concurrently(items, count, function),
    do:
      items
      |> Task.async_stream(function, max_concurrency: count, timeout: :infinity)
      |> Stream.run()

  defp records(user),
    do: Enum.flat_map(BitNexusLedger.pages(["transactions", user]), & &1["transactions"])

  # Calls a method of `Control` in tests/tools/test_elixir_client.py.
  defp control(command) do
    port = JSON.decode!(System.fetch_env!("SETUP"))["control_port"]

    {:ok, socket} =
      :gen_tcp.connect({127, 0, 0, 1}, port, [:binary, active: false, packet: :line])

    :ok = :gen_tcp.send(socket, command <> "\n")
    {:ok, line} = :gen_tcp.recv(socket, 0)
    :gen_tcp.close(socket)
    JSON.decode!(line)
  end
end
