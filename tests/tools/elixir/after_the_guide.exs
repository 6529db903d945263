# Uses the modules of docs/develop/elixir.md, in the state that the page's examples leave.
defmodule GuideTest do
  use ExUnit.Case
  import ExUnit.CaptureLog

  # Such as the results of Repo.transaction, update_all and insert!, and of an `if` without `else`.
  @successes [:ok, {:ok, 1}, {1, nil}, %{id: 1}, nil, false, [], {}]
  @failures [:error, {:error, :rollback}, {:error, :step, :reason, %{}}, {:unknown, %{}}]

  test "the application keeps its own name" do
    assert BitNexus.platform?()
  end

  test "the general write locks a period" do
    assert {:ok, %{"through" => "2001-01-01"}} =
             BitNexusLedger.write(["period-locks"], through: ~D[2001-01-01])
  end

  test "the controller pays an order once, also after a decline and after a changed total" do
    {:ok, _} = BitNexusLedger.open_account(account: "users:1", currency: :EUR)

    pay =
      &ShopWeb.PaymentController.create(%{assigns: %{order: %{id: 1, user_id: 1, total: &1}}}, [])

    assert {402, %{declined: "insufficient_funds"}} = pay.("5.00")
    assert {402, _} = pay.("6.00")
    {:ok, _} = BitNexusLedger.transfer(from: "bank", to: "users:1", amount: "50", currency: :EUR)

    assert [ok: {201, paid}] =
             Enum.uniq(
               Task.async_stream(List.duplicate("7.00", 8), pay,
                 max_concurrency: 8,
                 timeout: :infinity
               )
             )

    assert {201, ^paid} = pay.("7.00")
    assert {409, _} = pay.("8.00")
    assert {:ok, %{"balance" => "43.00"}} = BitNexusLedger.account("users:1")
  end

  test "the history controller lists only the user's own records, page by page" do
    for n <- 1..3, do: {:ok, _} = :ledger_server.record_transaction(user_id: 50, n: n)
    conn = &%{assigns: %{current_user: %{id: 50}}, query_string: &1}
    get = &ShopWeb.TransactionController.index(conn.(&2), %{"user_id" => &1})
    numbers = fn {200, page} -> Enum.map(page["transactions"], & &1["payload"]["n"]) end

    assert {200, %{"next" => next}} = first = get.("50", "limit=2&token=x&timeout_ms=0")
    assert numbers.(first) == [3, 2]
    assert {200, %{"next" => nil}} = last = get.("50", URI.encode_query(after: next))
    assert numbers.(last) == [1]
    assert numbers.(get.("50", "kind=other")) == []
    for other <- ["42", "050", "50/../42"], do: assert({403, _} = get.(other, ""))
    for query <- ~w(limit=0 limit after=x from=soon), do: assert({400, _} = get.("50", query))
  end

  test "the follower resumes at its position, and stops if the position is lost" do
    test = self()
    handle = &{:ok, send(test, {:posted, &1["reference"]})}
    child = {Shop.LedgerFollower, {"position.json", handle}}

    pay =
      &BitNexusLedger.transfer(
        from: "bank",
        to: "shop",
        amount: "1",
        currency: :EUR,
        reference: &1
      )

    for reference <- ["first", "second"] do
      {:ok, _} = pay.(reference)
      {:ok, _} = pay.("after " <> reference)
      start_supervised!(child)
      assert_receive {:posted, ^reference}
      assert_receive {:posted, "after " <> ^reference}
      stop_supervised!(Shop.LedgerFollower)
    end

    refute_received {:posted, "first"}

    File.write!(
      "position.json",
      JSON.encode!(%{from: 2, previous_hash: String.duplicate("0", 64)})
    )

    assert capture_log(fn ->
             monitor = Process.monitor(start_supervised!(child))
             assert_receive {:DOWN, ^monitor, _, _, reason} when reason in [:normal, :noproc]
           end) =~ "follower has stopped"
  end

  test "the follower repeats only the transfer whose handler failed, and never after a success" do
    failures = [
      fn -> raise "no such order" end,
      fn -> raise BitNexusLedger.Error, type: :conflict, message: "of the handler" end,
      fn -> throw(:thrown) end,
      fn -> GenServer.call(:missing, :request) end,
      fn -> Task.await(Task.async(fn -> exit(:linked) end)) end,
      fn -> Process.exit(self(), :kill) end
    ]

    failures = failures ++ for result <- @failures, do: fn -> result end

    pay = &%{transfer: [from: "bank", to: "shop", amount: "1", currency: :EUR, reference: &1]}
    group = [atomic: true, operations: Enum.map(~w(before bad after), pay)]
    {:ok, %{"results" => [%{"index" => index} | _]}} = BitNexusLedger.write(["operations"], group)

    capture_log(fn ->
      tasks = for failure <- failures, do: Task.async(fn -> follow_through(failure, index) end)
      for seen <- Task.await_many(tasks, :infinity), do: assert(seen == ~w(before bad bad after))
    end)

    for result <- @successes,
        do: assert(follow_through(fn -> result end, index) == ~w(before bad after))
  end

  test "the handler applies a repeated transfer once, and succeeds both times" do
    for _ <- 1..2, do: assert({:ok, _} = Shop.Transfers.handle(%{"id" => "a"}))
    assert_received {:applied, "a"}
    refute_received {:applied, _}
  end

  test "the follower stops without a crash if its position file is unusable" do
    File.write!("damaged.json", "{")

    for file <- ["damaged.json", "missing/position.json"] do
      assert capture_log(fn ->
               {:ok, follower} = Shop.LedgerFollower.start_link({file, fn _ -> :ok end})
               monitor = Process.monitor(follower)
               assert_receive {:DOWN, ^monitor, _, _, reason} when reason in [:normal, :noproc]
             end) =~ "follower has stopped (position file #{file})"
    end
  end

  test "the follower outlasts an outage without a restart" do
    test = self()
    {:ok, listener} = :gen_tcp.listen(0, ip: :loopback)
    {:ok, port} = :inet.port(listener)
    urls = Application.fetch_env!(:bitnexus_ledger, :urls)
    Application.put_all_env(bitnexus_ledger: [urls: ["http://127.0.0.1:#{port}"], timeout_ms: 50])

    assert capture_log(fn ->
             handle = fn _transfer -> {:ok, send(test, :handled)} end
             follower = start_supervised!({Shop.LedgerFollower, {"outage.json", handle}})
             {:ok, _silent} = :gen_tcp.accept(listener)
             Application.put_all_env(bitnexus_ledger: [urls: urls, timeout_ms: 30_000])
             assert_receive :handled
             assert Process.alive?(follower)
           end) =~ "follower will retry"
  end

  test "the plug accepts only the relay's signature, and acknowledges only a handled event" do
    %{"body" => body, "headers" => headers} = JSON.decode!(System.fetch_env!("WEBHOOK"))

    conn = %{
      method: "POST",
      path_info: ["webhooks", "ledger"],
      req_headers: Map.to_list(headers),
      body: body
    }

    call = &ShopWeb.LedgerWebhook.call(&1, fn event -> {:ok, send(self(), event)} end)
    assert %{status: 401, halted: true} = call.(%{conn | body: body <> " "})
    assert %{status: 413} = call.(%{conn | body: String.duplicate(" ", 1_000_001)})
    refute call.(%{conn | path_info: []})[:status]
    refute_received _
    assert %{status: 204} = call.(conn)
    assert_received %{"type" => "transfer.posted", "data" => "Zoë"}

    for result <- @successes,
        do: assert(%{status: 204} = ShopWeb.LedgerWebhook.call(conn, fn _event -> result end))

    for result <- @failures do
      assert_raise RuntimeError, fn -> ShopWeb.LedgerWebhook.call(conn, fn _ -> result end) end
    end
  end

  test "the import checks the whole chain before its first write" do
    valid = blocks(10, ["a10", "b10", "c10"])

    for {change, cause} <- [
          {&%{&1 | previous_hash: "other"}, "block 11 does not follow"},
          {&%{&1 | transactions: [%{user_id: "c10 "}]}, ~s(old-11-0 of user "c10 ")},
          {&%{&1 | transactions: [%{user_id: :undefined}]}, "user_id must not be nil"},
          {&%{&1 | transactions: [%{amount: "1"}]}, "old-11-0 of user nil"},
          {&%{&1 | transactions: [%{user_id: "cluster"}]}, "reserved"},
          {&%{&1 | transactions: [%{user_id: "c10", n: 2 ** 64}]}, "payload.n"},
          {&%{&1 | hash: <<255>>}, "not UTF-8"}
        ] do
      assert catch_error(Shop.OldChain.import!(List.update_at(valid, 1, change))).message =~ cause
    end

    assert counts(["a10", "b10", "c10"]) == [0, 0, 0]
    Shop.OldChain.import!(valid)
    assert counts(["a10", "b10", "c10"]) == [1, 1, 1]
  end

  test "the import resumes, and stops if a recorded block has changed" do
    chain = blocks(20, ["a20", "b20", "c20"])
    Shop.OldChain.import!(Enum.take(chain, 1))
    for _ <- 1..2, do: Shop.OldChain.import!(chain)

    for change <- [
          &%{&1 | nonce: 1},
          &%{&1 | transactions: []},
          &%{&1 | transactions: [%{user_id: "moved"}]},
          &%{&1 | transactions: &1.transactions ++ [%{user_id: "moved"}]},
          &%{&1 | transactions: Enum.map(&1.transactions, fn item -> %{item | note: 1} end)}
        ],
        position <- 0..1 do
      assert %{type: :conflict, message: message} =
               catch_error(Shop.OldChain.import!(List.update_at(chain, position, change)))

      assert message =~ ~r/old-#{20 + position}.* has changed/
    end

    assert counts(["a20", "b20", "c20", "moved"]) == [1, 1, 1, 0]
  end

  test "the import uses the default for a missing kind" do
    transactions = for kind <- [:undefined, :null, nil], do: %{user_id: "a30", kind: kind}
    Shop.OldChain.import!([%{hd(blocks(30, [1, 2, 3])) | transactions: transactions}])
    {:ok, %{"transactions" => records}} = BitNexusLedger.transactions("a30")
    assert Enum.map(records, & &1["kind"]) == List.duplicate("transaction", 3)
  end

  # Returns the references that a follower's handler receives if it runs `action` once at "bad".
  defp follow_through(action, index) do
    test = self()
    runs = :atomics.new(1, [])
    file = "position-#{System.unique_integer()}.json"
    File.write!(file, JSON.encode!(%{from: index}))

    handle = fn %{"reference" => reference} ->
      if reference in ~w(before bad after), do: send(test, {:seen, reference})
      if reference == "bad" and :atomics.add_get(runs, 1, 1) == 1, do: action.(), else: :ok
    end

    {:ok, follower} = Shop.LedgerFollower.start_link({file, handle})

    seen = seen_until_after()
    Process.unlink(follower)
    Process.exit(follower, :shutdown)
    seen
  end

  defp seen_until_after do
    assert_receive {:seen, reference}
    if reference == "after", do: [reference], else: [reference | seen_until_after()]
  end

  defp blocks(first, [a, b, c]) do
    for {users, index} <- Enum.with_index([[a, b], [c]], first) do
      transactions = for user <- users, do: %{user_id: user, note: :undefined}

      %{
        index: index,
        previous_hash: "h#{index - 1}",
        hash: "h#{index}",
        timestamp: 0,
        nonce: 0,
        transactions: transactions
      }
    end
  end

  defp counts(users),
    do:
      for(
        user <- users,
        {:ok, page} = BitNexusLedger.transactions(user),
        do: length(page["transactions"])
      )
end
