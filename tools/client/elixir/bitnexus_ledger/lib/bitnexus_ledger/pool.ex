defmodule BitNexusLedger.Pool do
  @moduledoc false
  # Lends the connections to one node. It never receives a request. The oldest call is served
  # first, so the retry of an unknown write does not wait behind newer calls.
  #
  # A handshake does not belong to a call: it continues after the call has left, and a waiting call
  # takes whichever connection is free first. Otherwise the retries of a burst would spend all CPU
  # time on handshakes that they abandon. Each connection has an owner process, so that opening and
  # closing block neither the pool nor a caller.

  use GenServer, restart: :temporary
  alias BitNexusLedger.{HTTP, Socket}

  @max_handshakes 8
  @connect_timeout_ms 10_000
  # An idle connection closes within twice this time, and so before the node's limit of 75 s.
  @idle_ms 15_000

  @typedoc "A node, and the maximum number of connections to it."
  @type key :: {Socket.endpoint(), pos_integer()}
  @type lease :: {pid(), reference()}

  @doc """
  Waits for a connection until `deadline`, or until the node is silent for `timeout_ms`. If other
  calls need all connections, the call is queued, and waits only until `send_by`.
  """
  @spec checkout(key(), HTTP.limits()) ::
          {:ok, lease(), Socket.t(), queued? :: boolean()} | Socket.failure()
  def checkout(key, limits) do
    GenServer.call(find_or_start(key), {:checkout, limits}, :infinity)
  rescue
    ArgumentError -> {:error, :not_running}
  catch
    :exit, _reason -> {:error, :not_running}
  end

  @doc "Returns a connection. `:failed` also closes the idle connections, which may be dead too."
  @spec checkin(lease(), :reusable | :finished | :failed) :: :ok
  def checkin({pool, monitor}, condition),
    do: GenServer.cast(pool, {:checkin, monitor, condition})

  @spec start_link(key()) :: GenServer.on_start()
  def start_link(key), do: GenServer.start_link(__MODULE__, key, name: name(key))

  defp find_or_start(key) do
    with nil <- GenServer.whereis(name(key)) do
      case DynamicSupervisor.start_child(BitNexusLedger.Pools, {__MODULE__, key}) do
        {:ok, pool} -> pool
        {:error, {:already_started, pool}} -> pool
      end
    end
  end

  defp name(key), do: {:via, Registry, {BitNexusLedger.Registry, key}}

  @impl true
  def init({endpoint, max_connections}) do
    :timer.send_interval(@idle_ms, :close_unused)

    {:ok,
     %{
       endpoint: endpoint,
       max_connections: max_connections,
       handshakes: 0,
       idle: [],
       leased: %{},
       waiting: :gb_trees.empty(),
       responded_at: now()
     }}
  end

  @impl true
  def handle_call({:checkout, limits}, from, pool) do
    ticket = {limits.started_at, System.unique_integer([:monotonic])}
    queued? = map_size(pool.leased) + :gb_trees.size(pool.waiting) >= pool.max_connections
    deadline = if queued?, do: limits.send_by, else: limits.deadline
    call = %{from: from, patience_ms: limits.timeout_ms, deadline: deadline, queued?: queued?}

    Process.send_after(self(), {:expire, ticket}, min(now() + call.patience_ms, deadline),
      abs: true
    )

    # Earlier handshakes may hang at a frozen node behind a load balancer, so each call adds one.
    pool = if pool.idle == [], do: connect(pool), else: pool
    {:noreply, serve(%{pool | waiting: :gb_trees.insert(ticket, call, pool.waiting)})}
  end

  @impl true
  def handle_cast({:checkin, monitor, condition}, pool) do
    Process.demonitor(monitor, [:flush])
    {connection, pool} = pop_in(pool.leased[monitor])

    case condition do
      :reusable -> {:noreply, add_idle(%{pool | responded_at: now()}, connection)}
      :finished -> {:noreply, close(%{pool | responded_at: now()}, [connection])}
      :failed -> {:noreply, close(%{pool | idle: []}, [connection | pool.idle])}
    end
  end

  @impl true
  def handle_info({:connected, owner, {:ok, socket}}, pool) do
    connection = %{owner: owner, socket: socket, idle_since: nil}
    {:noreply, add_idle(%{pool | handshakes: pool.handshakes - 1}, connection)}
  end

  # This timeout can belong to a handshake from long ago, and the calls have their own timeouts.
  def handle_info({:connected, _owner, {:error, :timeout}}, pool),
    do: {:noreply, serve(%{pool | handshakes: pool.handshakes - 1})}

  def handle_info({:connected, _owner, failure}, pool) do
    for call <- :gb_trees.values(pool.waiting), do: GenServer.reply(call.from, failure)
    {:noreply, %{pool | handshakes: pool.handshakes - 1, waiting: :gb_trees.empty()}}
  end

  def handle_info({:expire, ticket}, pool) do
    case :gb_trees.lookup(ticket, pool.waiting) do
      {:value, call} -> {:noreply, expire(pool, ticket, call)}
      :none -> {:noreply, pool}
    end
  end

  def handle_info({:DOWN, monitor, :process, _caller, _reason}, pool) do
    {connection, pool} = pop_in(pool.leased[monitor])
    {:noreply, close(pool, [connection])}
  end

  def handle_info(:close_unused, pool) do
    {unused, idle} = Enum.split_with(pool.idle, &(now() - &1.idle_since >= @idle_ms))
    {:noreply, close(%{pool | idle: idle}, unused)}
  end

  defp expire(pool, ticket, call) do
    limit = min(pool.responded_at + call.patience_ms, call.deadline)

    if now() < limit do
      Process.send_after(self(), {:expire, ticket}, limit, abs: true)
      pool
    else
      overload? = call.queued? and now() >= call.deadline and pool.leased != %{}
      GenServer.reply(call.from, {:error, if(overload?, do: :queue_timeout, else: :timeout)})
      %{pool | waiting: :gb_trees.delete(ticket, pool.waiting)}
    end
  end

  defp add_idle(pool, connection),
    do: serve(%{pool | idle: [%{connection | idle_since: now()} | pool.idle]})

  defp close(pool, connections) do
    for connection <- connections, do: send(connection.owner, :close)
    serve(pool)
  end

  defp serve(pool) do
    count = :gb_trees.size(pool.waiting)

    cond do
      count > 0 and pool.idle != [] -> serve(lend(pool))
      count > pool.handshakes -> connect(pool)
      true -> pool
    end
  end

  defp lend(%{idle: [connection | idle]} = pool) do
    {_ticket, call, waiting} = :gb_trees.take_smallest(pool.waiting)
    {caller, _tag} = call.from

    if Process.alive?(caller) do
      monitor = Process.monitor(caller)
      GenServer.reply(call.from, {:ok, {self(), monitor}, connection.socket, call.queued?})
      %{pool | waiting: waiting, idle: idle, leased: Map.put(pool.leased, monitor, connection)}
    else
      %{pool | waiting: waiting}
    end
  end

  defp connect(pool)
       when pool.handshakes >= @max_handshakes or
              pool.handshakes + map_size(pool.leased) >= pool.max_connections,
       do: pool

  defp connect(%{endpoint: endpoint} = pool) do
    parent = self()

    spawn_link(fn ->
      result = Socket.connect(endpoint, @connect_timeout_ms)
      send(parent, {:connected, self(), result})
      with {:ok, socket} <- result, do: receive(do: (:close -> Socket.close(socket)))
    end)

    %{pool | handshakes: pool.handshakes + 1}
  end

  defp now, do: System.monotonic_time(:millisecond)
end
