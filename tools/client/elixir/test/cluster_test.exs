defmodule BitNexus.ClusterTest do
  @moduledoc "The client against three real nodes with TLS and tokens."
  use ExUnit.Case
  @moduletag :cluster

  setup do
    setup = JSON.decode!(System.fetch_env!("SETUP"))
    config = [urls: setup["urls"], token: setup["token"], ca_file: setup["ca_file"]]
    Application.put_all_env(bitnexus: config)

    on_exit(fn ->
      control("heal")
      for {name, _} <- config, do: Application.delete_env(:bitnexus, name)
    end)

    user = System.os_time()
    {:ok, _} = BitNexus.open_account(account: user, currency: :EUR)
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
             BitNexus.transactions(user, after: :undefined, kind: :transaction)

    assert record["payload"] == %{"id" => "undefined", "list" => ["null", nil]}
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
               BitNexus.transactions(text, kind: text)

      assert {:ok, %{"id" => id}} = BitNexus.transfer([id: text, hold_s: 600] ++ deposit)
      assert {:ok, _} = BitNexus.void(text, [])
      assert {:ok, %{"id" => ^id, "status" => "voided"}} = BitNexus.get_transfer(text)
    end
  end

  test "each refusal has its type", %{user: user, setup: setup} do
    payout = %{id: user, from: user, to: :bank, amount: "5", currency: :EUR}

    assert {:error, %{type: :declined, problem: %{"reason" => "insufficient_funds"}}} =
             BitNexus.transfer(payout)

    assert {:error, %{type: :conflict}} = BitNexus.transfer(%{payout | amount: "6"})
    assert {:error, %{type: :declined}} = BitNexus.open_account(account: user, currency: :USD)

    assert {:error, %{type: :rejected}} =
             BitNexus.open_account(account: "f", currency: :EUR, floor: -0.1)

    assert {:error, %{type: :rejected}} = :ledger_server.record_transaction(kind: :login)
    assert {:error, %{type: :not_found}} = BitNexus.account("missing")

    assert {:error, %{type: :rejected}} =
             BitNexus.account(user, [], urls: [hd(setup["urls"]) <> "/wrong"])
  end

  test "pins select the cluster and its incarnation", %{setup: setup} do
    for name <- [:cluster_id, :incarnation], own = Map.fetch!(setup, "#{name}") do
      other = String.replace(own, ~r/./, "1")
      assert {:ok, _} = BitNexus.account(:bank, [], [{name, own}])

      assert {:error, %{problem: %{"status" => 421}}} =
               BitNexus.account(:bank, [], [{name, other}])
    end
  end

  test "a token needs the right and the scope", %{setup: setup, deposit: deposit} do
    for {token, status} <- [{nil, 401}, {"wrong", 401}, {setup["shop_token"], 403}] do
      assert {:error, %{type: :rejected, problem: %{"status" => ^status}}} =
               BitNexus.transfer(deposit, token: token)
    end

    payment = Keyword.merge(deposit, from: "shop:a0", to: "shop:a1")
    assert {:ok, _} = BitNexus.transfer(payment, token: setup["shop_token"])
  end

  test "TLS refuses a wrong CA and a wrong name, although a verified connection is open",
       context do
    renamed = for url <- context.setup["urls"], do: String.replace(url, "127.0.0.1", "localhost")

    for {options, cause} <- [
          {[ca_file: context.setup["other_ca_file"]], "Unknown CA"},
          {[ca_file: nil], "Unknown CA"},
          {[urls: renamed], "hostname_check_failed"}
        ] do
      assert {:error, %{type: :unavailable} = error} = BitNexus.transfer(context.deposit, options)
      assert error.message =~ cause
    end

    assert {:ok, %{"balance" => "0.00"}} = BitNexus.account(context.user)
  end

  test "concurrent writes are recorded once although the leader is killed", context do
    Application.put_env(:bitnexus, :urls, urls_from_leader())

    concurrently(1..200, 20, fn n ->
      if n == 50, do: control("kill_leader")
      assert {:ok, _} = :ledger_server.record_transaction(user_id: context.user, n: n)
      assert {:ok, _} = BitNexus.transfer(context.deposit)
    end)

    assert Enum.sort(for one <- records(context.user), do: one["payload"]["n"]) ==
             Enum.to_list(1..200)

    assert {:ok, %{"balance" => "200.00"}} = BitNexus.account(context.user)
  end

  test "a call leaves a frozen leader, and later calls avoid that node", context do
    Application.put_env(:bitnexus, :urls, urls_from_leader())
    assert {:ok, _} = BitNexus.transfer(context.deposit)
    control("freeze_leader")
    assert {:ok, _} = BitNexus.transfer(context.deposit)
    assert {:ok, _} = BitNexus.transfer(context.deposit, attempt_timeout_ms: 60_000)
    control("heal")
    assert {:ok, %{"balance" => "3.00"}} = BitNexus.account(context.user)
    refute_received _
  end

  test "lost responses give an unknown outcome, which the error's fields settle", context do
    Application.put_all_env(bitnexus: [urls: context.setup["proxy_urls"], timeout_ms: 1_500])
    control("drop_responses")
    record = :ledger_server.record_transaction(user_id: context.user, n: 1)
    transfer = BitNexus.transfer(context.deposit)
    Application.delete_env(:bitnexus, :timeout_ms)
    control("heal")

    assert {{:unknown, record}, {:unknown, transfer}} = {record, transfer}
    assert {:ok, _} = :ledger_server.record_transaction(record.fields)
    assert {:ok, _} = BitNexus.transfer(transfer.fields)
    assert [%{"payload" => %{"n" => 1}}] = records(context.user)
    assert {:ok, %{"balance" => "1.00"}} = BitNexus.account(context.user)
  end

  test "concurrent calls share no connection, and later calls reuse the connections", context do
    options = [urls: context.setup["proxy_urls"], attempt_timeout_ms: 60_000]
    pay = fn _ -> assert {:ok, _} = BitNexus.transfer(context.deposit, options) end
    pay.(0)
    control("wait_for_50_requests")
    concurrently(1..50, 50, pay)
    connections = control("count_connections")
    Enum.each(1..10, pay)
    assert control("count_connections") == connections
  end

  defp urls_from_leader do
    urls = control("urls_from_leader")
    :persistent_term.erase({BitNexus.Call, urls})
    urls
  end

  defp concurrently(items, count, function),
    do:
      items
      |> Task.async_stream(function, max_concurrency: count, timeout: :infinity)
      |> Stream.run()

  defp records(user, cursor \\ nil) do
    {:ok, page} = BitNexus.transactions(user, after: cursor)
    page["transactions"] ++ if(page["next"], do: records(user, page["next"]), else: [])
  end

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
