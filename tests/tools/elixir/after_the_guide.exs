# Uses the modules of docs/develop/elixir.md, in the state that the page's examples leave.
defmodule GuideTest do
  use ExUnit.Case, async: true
  import ExUnit.CaptureLog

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

  test "the follower resumes at its position, and stops if the position is lost" do
    test = self()
    child = {Shop.LedgerFollower, {"position.json", &send(test, {:posted, &1["reference"]})}}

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

  test "the follower outlasts an outage without a restart" do
    test = self()
    outage = %BitNexusLedger.Error{type: :unavailable, message: "no majority"}

    handle = fn _transfer ->
      if Process.put(:failed, true), do: send(test, {:handled, self()}), else: raise(outage)
    end

    assert capture_log(fn ->
             follower = start_supervised!({Shop.LedgerFollower, {"outage.json", handle}})
             assert_receive {:handled, process}
             assert process == follower
           end) =~ "no majority"
  end

  test "the plug accepts only the relay's signature" do
    %{"body" => body, "headers" => headers} = JSON.decode!(System.fetch_env!("WEBHOOK"))

    conn = %{
      method: "POST",
      path_info: ["webhooks", "ledger"],
      req_headers: Map.to_list(headers),
      body: body
    }

    call = &ShopWeb.LedgerWebhook.call(&1, fn event -> send(self(), event) end)
    assert %{status: 401, halted: true} = call.(%{conn | body: body <> " "})
    assert %{status: 413} = call.(%{conn | body: String.duplicate(" ", 1_000_001)})
    refute call.(%{conn | path_info: []})[:status]
    refute_received _
    assert %{status: 204} = call.(conn)
    assert_received %{"type" => "transfer.posted", "data" => "Zoë"}
  end

  test "the import checks the whole chain before its first write" do
    valid = blocks(10, ["a10", "b10", "c10"])

    for {change, cause} <- [
          {&%{&1 | previous_hash: "other"}, "block 11 does not follow"},
          {&%{&1 | transactions: [%{user_id: "c10 "}]}, ~s(old-11-0 of user "c10 ")},
          {&%{&1 | transactions: [%{user_id: :undefined}]}, "user_id must not be nil"},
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

  test "an import that the module of 0.10.0 began resumes after its rejected user id is corrected" do
    assert %{type: :rejected} =
             catch_error(Released.OldChain.import!(blocks(20, ["a20", "b20 ", "c20"])))

    assert %{type: :conflict} =
             catch_error(Shop.OldChain.import!(blocks(20, ["moved", "b20", "c20"])))

    corrected = blocks(20, ["a20", "b20", "c20"])
    for _ <- 1..2, do: Shop.OldChain.import!(corrected)

    for change <- [
          &%{&1 | nonce: 1},
          &%{&1 | transactions: []},
          &%{&1 | transactions: [%{user_id: "moved"}]}
        ],
        position <- 0..1 do
      assert %{type: :conflict} =
               catch_error(Shop.OldChain.import!(List.update_at(corrected, position, change)))
    end

    append = &%{&1 | transactions: &1.transactions ++ [%{user_id: "moved"}]}

    assert %{type: :conflict} =
             catch_error(Shop.OldChain.import!(List.update_at(corrected, 1, append)))

    assert counts(["a20", "b20", "c20", "moved"]) == [1, 1, 1, 0]
  end

  test "the import uses the default for a missing kind, and resumes after 0.10.0 stored it as text" do
    transactions = for kind <- [:undefined, :null, nil], do: %{user_id: "a30", kind: kind}
    chain = for block <- blocks(30, [1, 2, 3]), do: %{block | transactions: transactions}

    for {item, position} <- Enum.with_index(Enum.take(transactions, 2)) do
      payload = Map.put(item, :old_block, %{index: 30, position: position, timestamp: 0})
      record = [user_id: "a30", kind: "#{item.kind}", key: "old-30-#{position}", payload: payload]
      {:ok, _} = BitNexusLedger.record_transaction(record)
    end

    for _ <- 1..2, do: Shop.OldChain.import!(chain)
    {:ok, %{"transactions" => records}} = BitNexusLedger.transactions("a30", order: :asc)

    assert Enum.map(records, & &1["kind"]) ==
             ~w(undefined null) ++ List.duplicate("transaction", 4)

    changed = [%{hd(chain) | transactions: Enum.map(transactions, &Map.put(&1, :note, 1))}]
    assert %{type: :conflict} = catch_error(Shop.OldChain.import!(changed))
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
