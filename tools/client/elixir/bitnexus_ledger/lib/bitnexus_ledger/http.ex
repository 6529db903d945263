defmodule BitNexusLedger.HTTP do
  @moduledoc false
  # Makes one attempt in the caller's process, and reports whether the request may have been sent.

  alias BitNexusLedger.{Config, Fields, Id, Pool, Request, Response, Socket}

  @typedoc """
  `timeout_ms` limits the attempt, and starts when the attempt has a connection. The other fields
  are monotonic times: the call's start, the latest time to send a queued call, and the call's end.
  """
  @type limits :: %{
          timeout_ms: pos_integer(),
          started_at: integer(),
          send_by: integer(),
          deadline: integer()
        }

  @doc """
  Returns a response whose body is decoded JSON, or nil. The body of an event stream is `:open`,
  and the caller must close its socket.
  """
  @spec request(String.t(), Request.t(), Config.t(), limits()) ::
          {:ok, Response.t()} | {:error, :not_recorded | :maybe_recorded, term()}
  def request(url, request, config, limits) do
    uri = URI.new!(String.trim_trailing(url, "/"))
    tls? = uri.scheme == "https"
    endpoint = %{tls?: tls?, host: uri.host, port: uri.port, ca_file: config.ca_file}
    body = request.body && config.json_library.encode!(Fields.with_nulls(request.body))

    exchange =
      &exchange(&1, uri, request, body, config, min(limits.timeout_ms, limits.deadline - &2))

    if request.stream?,
      do: on_own_connection(endpoint, limits.timeout_ms, exchange),
      else: on_pooled_connection({endpoint, config.max_connections}, limits, exchange)
  end

  @doc "Returns the time for the node, whose explanation of a timeout must still arrive."
  @spec node_timeout_ms(pos_integer()) :: pos_integer()
  def node_timeout_ms(timeout_ms), do: min(timeout_ms - min(div(timeout_ms, 4), 500), 60_000)

  defp on_own_connection(endpoint, timeout_ms, exchange) do
    case Socket.connect(endpoint, timeout_ms) do
      {:ok, socket} ->
        result = exchange.(socket, now())
        if not match?({:ok, %{body: :open}}, result), do: Socket.close(socket)
        result

      {:error, reason} ->
        {:error, :not_recorded, reason}
    end
  end

  # A gateway closes idle connections routinely, so the first such connection is not a failure.
  defp on_pooled_connection(pool, limits, exchange) do
    with {:error, :not_recorded, :closed} <- borrow(pool, limits, exchange),
         do: borrow(pool, limits, exchange)
  end

  defp borrow(pool, limits, exchange) do
    case Pool.checkout(pool, limits) do
      {:ok, lease, socket, queued?} ->
        # An idle connection has nothing to read, unless the server closed it or sent stray bytes.
        open? = Socket.read(socket, 0) == {:error, :timeout}
        now = now()

        # The pool's timer is not enough, because a busy VM can run the caller long after the pool.
        result =
          cond do
            queued? and now >= limits.send_by -> {:error, :not_recorded, :queue_timeout}
            open? -> exchange.(socket, now)
            true -> {:error, :not_recorded, :closed}
          end

        Pool.checkin(lease, condition(result))
        result

      {:error, reason} ->
        {:error, :not_recorded, reason}
    end
  end

  defp condition({:ok, response}),
    do: if(Response.reusable?(response), do: :reusable, else: :finished)

  defp condition({:error, :not_recorded, :queue_timeout}), do: :reusable
  defp condition({:error, _effect, _reason}), do: :failed

  defp exchange(_socket, _uri, _request, _body, _config, timeout_ms) when timeout_ms <= 0,
    do: {:error, :not_recorded, :timeout}

  defp exchange(socket, uri, request, body, config, timeout_ms) do
    deadline = now() + timeout_ms
    id = "bx-" <> Id.generate()
    target = Request.target(request, node_timeout_ms(timeout_ms))
    head = ["#{request.method} #{uri.path}#{target} HTTP/1.1\r\n", headers(uri, id, body, config)]

    with :ok <- Socket.write(socket, [head, "\r\n", body || ""], timeout_ms),
         {:ok, response} <- Response.read_head(socket, deadline),
         {:ok, response} <- read_body(response, request, config, deadline),
         true <- own_id?(response, id) and Request.own_response?(request, response) do
      {:ok, response}
    else
      {:error, reason} -> {:error, :maybe_recorded, reason}
      false -> {:error, :maybe_recorded, :response_to_another_request}
    end
  end

  defp headers(uri, id, body, config) do
    headers = [
      host: String.trim_leading(URI.to_string(%{uri | path: nil}), "#{uri.scheme}://"),
      "x-request-id": id,
      authorization: config.token && "Bearer " <> config.token,
      "bitnexus-cluster-id": config.cluster_id,
      "bitnexus-incarnation": config.incarnation,
      "content-type": body && "application/json",
      "content-length": body && byte_size(body)
    ]

    for {name, value} <- headers, value, do: "#{name}: #{value}\r\n"
  end

  defp read_body(response, request, config, deadline) do
    case {response.status, response.headers["content-type"], request} do
      {200, "text/event-stream" <> _, %{stream?: true}} ->
        {:ok, %{response | body: :open}}

      {200, "text/plain" <> _, %{segments: ["head"]}} ->
        with {:ok, %{framing: :reset}} <- Response.read_body(response, deadline),
             do: {:error, :incomplete_response}

      _json ->
        with {:ok, response} <- Response.read_body(response, deadline),
             do: require_complete(%{response | body: decode(response.body, config)})
    end
  end

  # A reset can cut a body without a length (RFC 9112, sections 8 and 9.8), and OTP does not report
  # a reset over TLS. A result is then complete only if it is valid JSON. An error needs no body.
  defp require_complete(%{socket: {module, _}, framing: framing, body: nil, status: status})
       when status in 200..299 and
              (framing == :reset or (framing == :until_close and module == :ssl)),
       do: {:error, :incomplete_response}

  defp require_complete(response), do: {:ok, response}

  defp decode(text, config) do
    case config.json_library.decode(text) do
      {:ok, %{} = object} -> object
      _other -> nil
    end
  end

  # A gateway may replace the request id, or add its own.
  defp own_id?(response, own) do
    ids = Response.values(response, "x-request-id")
    Enum.all?(ids, &(&1 == own or not String.starts_with?(&1, "bx-")))
  end

  defp now, do: System.monotonic_time(:millisecond)
end
