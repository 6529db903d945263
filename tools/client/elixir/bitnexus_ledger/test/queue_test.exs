defmodule BitNexusLedger.QueueTest do
  @moduledoc "More calls than connections, against servers in this process."
  use ExUnit.Case
  import ScriptedServer

  @receipt ~s({"block_hash": "00"})

  # The node's `timeout_ms` shows how much time the call had left, so the load cannot distort it.
  test "no write is first sent in the last tenth of its time, and an unsent write is unavailable" do
    for seed <- 1..6 do
      :rand.seed(:exsss, seed)
      limit = Enum.random([1, 3, 8])
      service_ms = Enum.random(2..10)
      timeout_ms = Enum.random([300, 400])
      respond = fn _request -> Process.sleep(service_ms) && response(201, @receipt) end
      urls = for _ <- 1..Enum.random(1..3), do: serve_concurrently(respond)
      options = [urls: urls, max_connections: limit, timeout_ms: timeout_ms]
      keys = for n <- 1..(2 * limit * div(timeout_ms, service_ms)), do: seed * 10_000 + n
      results = keys |> Enum.map(&start_write(&1, options)) |> Task.await_many(:infinity)
      first_requests = Enum.uniq_by(requests(), & &1.key)
      least_ms = BitNexusLedger.HTTP.node_timeout_ms(div(timeout_ms, 10))
      assert {seed, Enum.filter(first_requests, &(&1.timeout_ms < least_ms))} == {seed, []}

      unavailable = for {key, {:error, %{type: :unavailable}}} <- Enum.zip(keys, results), do: key
      assert unavailable != []
      assert {seed, Enum.filter(first_requests, &(&1.key in unavailable))} == {seed, []}
    end
  end

  test "a refused write is not repeated in the last tenth of its time" do
    late = fn _request -> Process.sleep(900) && problem(503, "unavailable") end
    urls = Enum.map([late, fn _request -> response(201, @receipt) end], &serve_concurrently/1)
    assert {_tag, error} = Task.await(start_write(1, urls: urls, timeout_ms: 1_000), :infinity)
    assert String.contains?(error.message, hd(urls))
    refute String.contains?(error.message, List.last(urls))
  end

  test "max_connections limits the requests in flight, and the error of a queued call names it" do
    for {setting, limit} <- [{[], 64}, {[max_connections: 2], 2}, {[max_connections: 90], 90}] do
      options = [urls: [serve_concurrently(&hold/1)], attempt_timeout_ms: 30_000] ++ setting
      calls = for key <- 1..limit, do: start_write(key, options)
      held = for _ <- calls, do: next_request()

      assert {:error, %{type: :unavailable, message: message}} =
               Task.await(start_write(0, [timeout_ms: 50] ++ options), :infinity)

      assert message =~ "max_connections"
      assert requests() == []
      for request <- held, do: send(request.server, response(201, @receipt))
      assert Enum.all?(Task.await_many(calls, :infinity), &match?({:ok, _}, &1))
    end
  end

  test "a caller that runs too late returns its connection unused" do
    options = [
      urls: [serve_concurrently(&hold/1)],
      max_connections: 1,
      attempt_timeout_ms: 30_000
    ]

    first = start_write(1, options)
    %{server: server} = next_request()
    late = start_write(2, [timeout_ms: 1_000] ++ options)
    await_queue(late)
    :erlang.suspend_process(late.pid)
    send(server, response(201, @receipt))
    Process.sleep(910)
    :erlang.resume_process(late.pid)
    assert [{:ok, _}, {:error, %{type: :unavailable}}] = Task.await_many([first, late], :infinity)

    start_write(3, options)
    assert %{key: 3, server: ^server} = next_request()
  end

  test "the retry of an unknown write precedes newer calls" do
    [failing, healthy] = for _ <- 1..2, do: serve_concurrently(&hold/1)
    options = [max_connections: 1, attempt_timeout_ms: 30_000]
    oldest = start_write(1, [urls: [failing, healthy]] ++ options)
    %{server: failing_server} = next_request()
    start_write(2, [urls: [healthy]] ++ options)
    %{server: server} = next_request()
    Process.sleep(2)
    await_queue(start_write(3, [urls: [healthy]] ++ options))
    send(failing_server, problem(503, "unknown"))
    await_queue(oldest)
    send(server, response(201, @receipt))
    assert %{key: 1} = next_request()
  end

  defp start_write(key, options) do
    record = [user_id: 1, kind: :sale, payload: %{}, key: key]
    Task.async(fn -> BitNexusLedger.record_transaction(record, options) end)
  end

  defp await_queue(task) do
    queued =
      for {_, pool, _, _} <- DynamicSupervisor.which_children(BitNexusLedger.Pools),
          %{from: {caller, _}} <- :gb_trees.values(:sys.get_state(pool).waiting),
          do: caller

    if task.pid not in queued and Process.alive?(task.pid), do: await_queue(task)
  end

  defp hold(_request), do: receive(do: (response -> response))

  defp next_request do
    assert_receive {:write, request}
    request
  end

  defp requests do
    receive do
      {:write, request} -> [request | requests()]
    after
      0 -> []
    end
  end

  # Reports each request to the test, and keeps its connections open.
  defp serve_concurrently(respond) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, ip: :loopback, active: false, backlog: 500])
    {:ok, port} = :inet.port(listener)
    test = self()
    spawn_link(fn -> accept(listener, respond, test) end)
    "http://127.0.0.1:#{port}"
  end

  defp accept(listener, respond, test) do
    with {:ok, socket} <- :gen_tcp.accept(listener) do
      spawn_link(fn -> accept(listener, respond, test) end)
      exchange(socket, respond, test)
    end
  end

  defp exchange(socket, respond, test) do
    with {:ok, bytes} <- :gen_tcp.recv(socket, 0) do
      numbers = Regex.run(~r/timeout_ms=(\d+).*"key":"(\d+)"/s, bytes, capture: :all_but_first)
      [timeout_ms, key] = Enum.map(numbers, &String.to_integer/1)
      request = %{key: key, timeout_ms: timeout_ms, server: self()}
      send(test, {:write, request})
      :gen_tcp.send(socket, keep_alive(respond.(request)))
      exchange(socket, respond, test)
    end
  end
end
