defmodule BitNexus.HTTP do
  @moduledoc false
  # Makes one attempt with :httpc. It sends a write at most once, and reports whether it was sent.

  alias BitNexus.{Config, Id, Request}

  @type response :: %{status: integer(), body: term(), retry_after_ms: integer()}

  # With a queue length of 0, a request takes an idle connection or opens a new connection.
  # Idle connections close before the node's limit of 75 s.
  @pool [
    max_keep_alive_length: 0,
    max_sessions: 100,
    keep_alive_timeout: 30_000,
    ipfamily: :inet6fb4,
    socket_opts: [nodelay: true]
  ]

  @spec request(String.t(), Request.t(), Config.t(), timeout_ms: pos_integer(), reuse?: boolean()) ::
          {:ok, response()} | {:error, :not_recorded | :maybe_recorded, term()}
  def request(url, request, config, timeout_ms: timeout_ms, reuse?: reuse?) do
    url = String.trim_trailing(url, "/") <> request.path
    request_id = "bx-" <> Id.generate()
    permit = :atomics.new(1, [])
    body = request.body && config.json_library.encode!(request.body)
    # The response goes to an alias, so that a late response never reaches the caller's mailbox.
    tag = Process.alias([:reply])
    message = message(url, headers(config, request_id), body, permit, tag)
    settings = [timeout: timeout_ms, autoredirect: false, ssl: tls(url, config)] ++ no_retry()

    case exchange(message, settings, profile(config), reuse?, tag) do
      {{_version, status, _phrase}, headers, text} ->
        headers = Map.new(headers, fn {name, value} -> {"#{name}", "#{value}"} end)

        case headers["x-request-id"] do
          "bx-" <> _ = other when other != request_id ->
            {:error, :maybe_recorded, :response_to_another_request}

          _own_or_replaced ->
            {:ok,
             %{status: status, body: decode(text, config), retry_after_ms: delay_ms(headers)}}
        end

      {:error, reason} ->
        {:error, if(take(permit), do: :not_recorded, else: :maybe_recorded), cause(reason)}
    end
  end

  defp headers(config, request_id) do
    headers = [
      {~c"x-request-id", request_id},
      {~c"authorization", config.token && "Bearer " <> config.token},
      {~c"bitnexus-cluster-id", config.cluster_id},
      {~c"bitnexus-incarnation", config.incarnation}
    ]

    for {name, value} <- headers, value, do: {name, to_charlist(value)}
  end

  defp message(url, headers, nil, _permit, _tag), do: {:get, {url, headers}}

  # :httpc can resend a request, and the second response would hide the first attempt. It can also
  # send a cancelled request. The connection's process therefore needs the permit to send the body.
  defp message(url, headers, body, permit, tag) do
    produce = fn
      :start -> if take(permit), do: {:ok, body, :sent}, else: refuse_resend(tag)
      :sent -> :eof
    end

    headers = [{~c"content-length", ~c"#{byte_size(body)}"} | headers]
    {:post, {url, headers, ~c"application/json", {produce, :start}}}
  end

  # :httpc does not report this exit, so the caller would otherwise wait for its timeout.
  defp refuse_resend(tag) do
    send(tag, {tag, {:error, :connection_closed}})
    exit(:normal)
  end

  defp take(permit), do: :atomics.exchange(permit, 1, 1) == 0

  defp tls("http:" <> _, _config), do: []

  defp tls(_url, %{ca_file: ca_file}) do
    [
      if(ca_file, do: {:cacertfile, ca_file}, else: {:cacerts, :public_key.cacerts_get()}),
      verify: :verify_peer,
      reuse_sessions: false,
      customize_hostname_check: [match_fun: :public_key.pkix_verify_hostname_match_fun(:https)]
    ]
  end

  # Older releases log an unknown option on every request.
  defp no_retry,
    do: if(String.to_integer(System.otp_release()) >= 29, do: [autoretry: 0], else: [])

  # A profile reuses connections regardless of their TLS options, so each CA file has its own.
  defp profile(config) do
    profile = :"bitnexus_#{Base.encode16(:crypto.hash(:sha256, config.ca_file || ""))}"

    if :httpc.get_options([:max_keep_alive_length], profile) != {:ok, [max_keep_alive_length: 0]} do
      _started_or_running = :inets.start(:httpc, profile: profile)
      :ok = :httpc.set_options(@pool, profile)
    end

    profile
  end

  defp exchange({method, message}, settings, profile, reuse?, tag) do
    receiver = fn {_id, result} -> send(tag, {tag, result}) end
    options = [sync: false, receiver: receiver, ipv6_host_with_brackets: true]
    # A request with its own socket options gets its own connection.
    options = if reuse?, do: options, else: [{:socket_opts, [nodelay: true]} | options]

    with {:ok, id} <- :httpc.request(method, message, settings, options, profile),
         {:error, :timeout} <- await(tag, settings[:timeout]) do
      Process.unalias(tag)
      :httpc.cancel_request(id, profile)
      await(tag, 0)
    end
  catch
    :exit, _reason_with_token -> {:error, :http_client_stopped}
  end

  defp await(tag, timeout_ms) do
    receive do
      {^tag, result} -> result
    after
      timeout_ms -> {:error, :timeout}
    end
  end

  defp decode(text, config) do
    case config.json_library.decode(text) do
      {:ok, value} -> value
      {:error, _reason} -> nil
    end
  end

  defp delay_ms(headers) do
    case Integer.parse(headers["retry-after"] || "") do
      {seconds, ""} -> seconds * 1_000
      _absent_or_date -> 0
    end
  end

  # Keeps only the name of a failure, because its details can contain the request's token.
  defp cause({:failed_connect, details}) do
    reasons = for {_family, _options, reason} <- Enum.reverse(details), do: cause(reason)
    List.keyfind(reasons, :tls_alert, 0) || Enum.find(reasons, :nxdomain, &(&1 != :nxdomain))
  end

  defp cause({:tls_alert, {_alert, _text}} = alert), do: alert
  defp cause(reason) when is_atom(reason), do: reason
  defp cause(reason) when tuple_size(reason) > 0, do: cause(elem(reason, 0))
  defp cause(_reason), do: :invalid_response
end
