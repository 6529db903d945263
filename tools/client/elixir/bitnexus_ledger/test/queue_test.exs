defmodule BitNexusLedger.QueueTest do
  @moduledoc "More calls than connections, against servers in this process."
  use ExUnit.Case
  import ScriptedServer
  alias BitNexusLedger.{Config, HTTP, Request}

  @receipt ~s({"block_hash": "00"})

  # The node's `timeout_ms` shows how much time the call had left, so the load cannot distort it.
  test "no queued write is sent in the last tenth of its time, and an unsent write is unavailable" do
    for seed <- 1..6 do
      :rand.seed(:exsss, seed)
      limit = Enum.random([1, 3, 8])
      service_ms = Enum.random(2..10)
      timeout_ms = Enum.random([300, 400])

      respond = fn
        %{key: 0} = request -> hold(request)
        _request -> Process.sleep(service_ms) && response(201, @receipt)
      end

      urls = for _ <- 1..Enum.random(1..3), do: serve_concurrently(respond)
      options = [max_connections: limit, attempt_timeout_ms: 30_000]
      blockers = for url <- urls, _ <- 1..limit, do: start_write(0, [urls: [url]] ++ options)
      held = for _ <- blockers, do: next_request()
      keys = for n <- 1..(2 * limit * div(timeout_ms, service_ms)), do: seed * 10_000 + n
      calls = Enum.map(keys, &start_write(&1, [urls: urls, timeout_ms: timeout_ms] ++ options))
      await_queue(calls)
      for request <- held, do: send(request.server, response(201, @receipt))
      results = Task.await_many(calls, :infinity)
      first_requests = Enum.uniq_by(requests(), & &1.key)
      least_ms = HTTP.node_timeout_ms(div(timeout_ms, 10))
      assert {seed, Enum.filter(first_requests, &(&1.timeout_ms < least_ms))} == {seed, []}

      unavailable = for {key, {:error, %{type: :unavailable}}} <- Enum.zip(keys, results), do: key
      assert unavailable != []
      assert {seed, Enum.filter(first_requests, &(&1.key in unavailable))} == {seed, []}
    end
  end

  test "without a queue, a call fails over in the last tenth of its time" do
    # This listener accepts nothing. A request gets no response, and a TLS handshake never ends.
    {:ok, listener} = :gen_tcp.listen(0, ip: :loopback)
    {:ok, port} = :inet.port(listener)
    write = &BitNexusLedger.record_transaction([key: 1], &1)
    read = &BitNexusLedger.read(["users"], [], &1)

    calls =
      for scheme <- ~w(http https), call <- [write, read] do
        urls = ["#{scheme}://127.0.0.1:#{port}", serve([response(200, @receipt)])]
        Task.async(fn -> call.(urls: urls, timeout_ms: 5_000, attempt_timeout_ms: 4_501) end)
      end

    assert [ok: _, ok: _, ok: _, ok: _] = Task.await_many(calls, :infinity)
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

  test "a queued caller that runs too late returns its connection unused" do
    url = serve_concurrently(&hold/1)
    options = [urls: [url], max_connections: 1, attempt_timeout_ms: 30_000]
    first = start_write(1, options)
    %{server: server} = next_request()

    [pool] =
      for pool <- pools(), :sys.get_state(pool).endpoint.port == URI.new!(url).port, do: pool

    {:ok, request} = Request.write(["transactions"], key: 2)
    now = System.monotonic_time(:millisecond)
    limits = %{timeout_ms: 30_000, started_at: now, send_by: now, deadline: now + 30_000}

    # The pool receives the late call and the free connection before it can start a timer.
    :sys.suspend(pool)
    late = Task.async(fn -> HTTP.request(url, request, Config.load!(options), limits) end)
    await_checkout(pool)
    send(server, response(201, @receipt))
    assert {:ok, _} = Task.await(first, :infinity)
    :sys.resume(pool)
    assert Task.await(late, :infinity) == {:error, :not_recorded, :queue_timeout}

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
    await_queue([start_write(3, [urls: [healthy]] ++ options)])
    send(failing_server, problem(503, "unknown"))
    await_queue([oldest])
    send(server, response(201, @receipt))
    assert %{key: 1} = next_request()
  end

  test "the retry of an unknown write stays in the queue in the last tenth of its time" do
    [failing, healthy] = for _ <- 1..2, do: serve_concurrently(&hold/1)
    options = [max_connections: 1, attempt_timeout_ms: 30_000]
    start_write(1, [urls: [healthy]] ++ options)
    next_request()
    started_at = System.monotonic_time(:millisecond)
    retry = start_write(2, [urls: [failing, healthy], timeout_ms: 600_000] ++ options)
    send(next_request().server, problem(503, "unknown"))
    await_queue([retry])

    [call] =
      for pool <- pools(),
          call <- :gb_trees.values(:sys.get_state(pool).waiting),
          elem(call.from, 0) == retry.pid,
          do: call

    assert call.deadline >= started_at + 600_000
  end

  defp start_write(key, options) do
    record = [user_id: 1, kind: :sale, payload: %{}, key: key]
    Task.async(fn -> BitNexusLedger.record_transaction(record, options) end)
  end

  defp await_queue([]), do: :ok

  defp await_queue(tasks) do
    queued =
      for pool <- pools(),
          %{from: {caller, _}} <- :gb_trees.values(:sys.get_state(pool).waiting),
          into: MapSet.new(),
          do: caller

    await_queue(Enum.filter(tasks, &(&1.pid not in queued and Process.alive?(&1.pid))))
  end

  defp await_checkout(pool) do
    {:messages, messages} = Process.info(pool, :messages)
    if not List.keymember?(messages, :"$gen_call", 0), do: await_checkout(pool)
  end

  defp pools,
    do: for({_, pool, _, _} <- DynamicSupervisor.which_children(BitNexusLedger.Pools), do: pool)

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
