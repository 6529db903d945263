defmodule BitNexusLedger.Call do
  @moduledoc false
  # Tries the nodes in turn until a request has an outcome or the call's time ends.
  #
  # Once an attempt may have recorded a write, only a result, a decline or a conflict settles the
  # outcome. Every other ending is `:unknown`, because a rejection describes only its own attempt.
  #
  # A call that had to wait in a queue is not sent in the last tenth of its time, because a write
  # would probably end as `:unknown`. A write that may already be recorded has nothing to lose.

  alias BitNexusLedger.{Config, Error, HTTP, Request, Response}

  defstruct [
    :request,
    :config,
    :urls,
    :started_at,
    :explanation,
    ready_at: %{},
    failures: 0,
    timeouts: 0,
    uncertain?: false
  ]

  @compile {:no_warn_undefined, :telemetry}

  # HTTP defines a request with these statuses as not processed, whichever server responds.
  @not_processed [400, 401, 405, 407, 411, 413, 414, 415, 421, 426, 431]
  @not_recorded ~w(queue-full no-space unavailable too-slow)
  @queue_timeout "the call timed out in the client's queue. " <>
                   "Start fewer calls at once, or raise max_connections or timeout_ms"

  defguardp is_temporary(status) when status >= 500 or status in [408, 429]

  @doc "Returns a request's outcome. The result of a stream is its URL and its open response."
  @spec run(Request.t(), [BitNexusLedger.option()]) ::
          {:ok, term()} | {:error | :partial | :unknown, Error.t()}
  def run(request, options) do
    config = Config.load!(with_timeout(options, request.timeout_ms))
    {last, first} = Enum.split(config.urls, preferred_index(config.urls))
    call = %__MODULE__{request: request, config: config, urls: first ++ last, started_at: now()}

    if telemetry?() do
      :telemetry.span([:bitnexus_ledger, :call], metadata(call), fn ->
        {tag, result} = attempt(call)
        outcome = if tag == :ok, do: :ok, else: result.type
        {{tag, result}, Map.put(metadata(call), :outcome, outcome)}
      end)
    else
      attempt(call)
    end
  end

  @doc "Makes later calls start at the next node, unless another call has already left this node."
  @spec avoid(String.t(), [String.t()]) :: :ok | nil
  def avoid(url, urls) do
    index = preferred_index(urls)

    # Replacing a small integer in :persistent_term causes no global garbage collection.
    if Enum.at(urls, index) == url,
      do: :persistent_term.put({__MODULE__, urls}, rem(index + 1, length(urls)))
  end

  defp with_timeout(options, nil), do: options
  defp with_timeout(options, ms), do: Map.update(Map.new(options), :timeout_ms, ms, &min(&1, ms))

  defp attempt(%{urls: [url | _]} = call) do
    timeout_ms = attempt_timeout_ms(call)
    slow_from = now() + HTTP.node_timeout_ms(timeout_ms)

    limits = %{
      timeout_ms: timeout_ms,
      started_at: call.started_at,
      send_by: send_by(call),
      deadline: deadline(call)
    }

    response = HTTP.request(url, call.request, call.config, limits)

    case classify(response, call) do
      {:ok, %{body: :open} = response} ->
        {:ok, {url, response}}

      {:ok, response} ->
        {:ok, response.body}

      {:error, error} ->
        finish(call, error)

      {:partial, error} ->
        {:partial, error}

      {action, effect, error} ->
        error = %{error | message: "#{url}: #{error.message}"}
        report_failure(call, url, error)
        overload? = error.problem["status"] == 429 or match?({:ok, %{status: 429}}, response)
        overload? || avoid(url, call.config.urls)

        call = %{
          call
          | urls: if(overload?, do: call.urls, else: remaining_urls(action, call.urls)),
            ready_at: delay(call, overload?, retry_after_ms(response, error)),
            failures: call.failures + 1,
            timeouts: call.timeouts + if(now() >= slow_from, do: 1, else: 0),
            explanation: if(explains_outage?(error), do: error, else: call.explanation),
            uncertain?:
              call.uncertain? or (effect == :maybe_recorded and call.request.body != nil)
        }

        retry(call, error)
    end
  end

  # After `:retry`, the call can return to the node. After `:skip`, waiting would not help.
  defp remaining_urls(:retry, [url | others]), do: others ++ [url]
  defp remaining_urls(:skip, [_url | others]), do: others
  defp remaining_urls(:stop, _urls), do: []

  defp retry(call, error) do
    earliest = now() + backoff_ms(call)
    ready_at = &max(earliest, Map.get(call.ready_at, &1, earliest))
    url = Enum.min_by(call.urls, ready_at, fn -> nil end)

    if url && ready_at.(url) < deadline(call) do
      Process.sleep(max(0, ready_at.(url) - now()))
      attempt(%{call | urls: [url | List.delete(call.urls, url)]})
    else
      finish(call, explain(error, call.explanation))
    end
  end

  # The last attempt often reaches a stopped node, or has no time left for a response.
  defp explain(%{type: :unavailable} = last, %Error{} = earlier) when earlier != last,
    do: %{earlier | message: "#{earlier.message} (last attempt: #{last.message})"}

  defp explain(last, _earlier), do: last

  defp explains_outage?(error), do: error.type == :unavailable and error.problem != %{}

  defp finish(%{uncertain?: true} = call, error) when error.type not in [:declined, :conflict] do
    fields = call.request.body
    id = Enum.find(call.request.ids, & &1) || fields["key"] || call.request.path
    message = "the write #{inspect(id)} may be recorded: #{error.message}"
    {:unknown, %Error{type: :unknown, message: message, fields: fields}}
  end

  defp finish(_call, error), do: {:error, error}

  defp classify({:error, effect, {:tls_alert, {_alert, text}}}, _call),
    do: {:skip, effect, error(:unavailable, String.trim("#{text}"))}

  defp classify({:error, effect, :not_running}, _call),
    do: {:skip, effect, error(:unavailable, "the application :bitnexus_ledger is not running")}

  defp classify({:error, effect, :queue_timeout}, _call),
    do: {:stop, effect, error(:unavailable, @queue_timeout)}

  defp classify({:error, effect, reason}, _call),
    do: {:retry, effect, error(:unavailable, "request failed (#{reason})")}

  # The problem of a declined group, or of a batch with failed items, lists every item.
  defp classify({:ok, %{body: %{"type" => "urn:bitnexus:problem:" <> type}} = response}, call) do
    classify_items(Request.items(call.request, response.body), call) ||
      classify_problem(type, response.status, response.body)
  end

  defp classify({:ok, %{status: status, body: body} = response}, call)
       when status in [200, 201, 207] and body != nil,
       do: classify_items(Request.items(call.request, body), call) || {:ok, response}

  defp classify({:ok, %{status: status}}, _call) do
    message = "received status #{status} without a node's response"

    cond do
      status in @not_processed -> {:skip, :not_recorded, error(:rejected, message)}
      is_temporary(status) -> {:retry, :maybe_recorded, error(:unavailable, message)}
      true -> {:skip, :maybe_recorded, error(:unavailable, message)}
    end
  end

  defp classify_problem(type, status, problem) do
    error = &%Error{type: &1, message: problem["detail"], problem: problem}
    # An unknown route has the type of an unknown account, but proves nothing about the ledger.
    wrong_url? = status == 421 or match?("no endpoint at " <> _, problem["detail"])

    cond do
      type == "declined" -> {:error, error.(:declined)}
      type == "conflict" -> {:error, error.(:conflict)}
      wrong_url? -> {:skip, :not_recorded, error.(:rejected)}
      type == "not-found" -> {:error, error.(:not_found)}
      type in @not_recorded -> {:retry, :not_recorded, error.(:unavailable)}
      is_temporary(status) -> {:retry, :maybe_recorded, error.(:unavailable)}
      true -> {:error, error.(:rejected)}
    end
  end

  # Release 0.13 sends a success status even if items have failed, so only the items count.
  defp classify_items(items, call) do
    failures = for item <- items, failure = classify_failure(item), do: failure
    group? = call.request.body["atomic"] == true and call.request.body["dry_run"] != true

    cond do
      failures != [] -> classify_batch(Enum.max_by(failures, &uncertainty/1), items, call)
      group? -> decline(items)
      true -> nil
    end
  end

  defp classify_failure(item) do
    case item["problem"] || item do
      %{"type" => "urn:bitnexus:problem:" <> type} = problem when type != "declined" ->
        classify_problem(type, problem["status"], problem)

      _result_or_decline ->
        nil
    end
  end

  # The error of a batch must promise no more than the error of any item.
  defp uncertainty({_action, :maybe_recorded, _error}), do: 3
  defp uncertainty({_action, :not_recorded, _error}), do: 2
  defp uncertainty({:error, error}), do: if(error.type == :conflict, do: 0, else: 1)

  defp classify_batch(cause, items, call) do
    recorded = Enum.count(items, &is_nil(classify_failure(&1)))
    partial? = recorded > 0 and call.request.body["dry_run"] != true

    case cause do
      {action, effect, error} ->
        {action, if(partial?, do: :maybe_recorded, else: effect), error}

      {:error, error} ->
        error = %{error | outcomes: Enum.map(Request.by_item(call.request, items), &outcome/1)}
        message = "only #{recorded} of #{length(items)} operations are recorded: #{error.message}"

        if partial? and (error.type == :conflict or not call.uncertain?),
          do: {:partial, %{error | type: :partial, message: message}},
          else: {:error, error}
    end
  end

  defp outcome(item) do
    results = List.wrap(item)
    Enum.find_value(results, &classify_failure/1) || decline(results) || {:ok, item}
  end

  defp decline(results) do
    cause = Enum.find(results, &(&1["reason"] not in [nil, "group_declined"]))
    cause && {:error, %Error{type: :declined, message: cause["detail"], problem: cause}}
  end

  defp error(type, message), do: %Error{type: type, message: message}

  defp report_failure(call, url, error) do
    if telemetry?() do
      metadata = Map.merge(metadata(call), %{url: url, message: error.message})
      :telemetry.execute([:bitnexus_ledger, :attempt, :failure], %{count: 1}, metadata)
    end
  end

  defp telemetry?, do: function_exported?(:telemetry, :span, 3)
  defp metadata(call), do: %{method: call.request.method, path: call.request.segments}

  defp preferred_index(urls), do: :persistent_term.get({__MODULE__, urls}, 0)

  defp deadline(call), do: call.started_at + call.config.timeout_ms
  defp send_by(%{uncertain?: true} = call), do: deadline(call)
  defp send_by(call), do: deadline(call) - div(call.config.timeout_ms, 10)

  # The timeout doubles once all nodes have timed out, so that a slow request can complete.
  defp attempt_timeout_ms(call) do
    factor = 2 ** min(div(call.timeouts, length(call.urls)), 3)
    (call.config.attempt_timeout_ms * factor) |> min(deadline(call) - now()) |> max(1)
  end

  # All nodes share the leader's queue, so the delay of a 429 applies to all of them.
  defp delay(call, true = _overload?, delay_ms) do
    at = now() + max(delay_ms, 25) + :rand.uniform(100)
    Map.new(call.urls, &{&1, max(at, Map.get(call.ready_at, &1, at))})
  end

  # Nodes request one second with every 503, which must not end a call that is in its last second.
  defp delay(%{urls: [url | _]} = call, false = _overload?, delay_ms) do
    waived? = delay_ms <= 1_000 and now() + delay_ms >= deadline(call)
    if waived?, do: call.ready_at, else: Map.put(call.ready_at, url, now() + delay_ms)
  end

  defp retry_after_ms({:ok, response}, error) do
    seconds = Response.retry_after_s(response) || error.problem["retry_after_s"]
    if is_integer(seconds), do: seconds * 1_000, else: 0
  end

  defp retry_after_ms(_no_response, _error), do: 0

  defp backoff_ms(call) when call.failures <= length(call.config.urls), do: 0
  defp backoff_ms(call), do: :rand.uniform(min(25 * (call.failures - 1), 1_000))

  defp now, do: System.monotonic_time(:millisecond)
end
