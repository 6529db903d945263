defmodule BitNexus.Call do
  @moduledoc false
  # Tries the nodes in turn until a request has an outcome or the call's time ends.
  #
  # Once an attempt may have recorded a write, only a result, a decline or a conflict settles the
  # outcome. Every other ending is `:unknown`, because a rejection describes only its own attempt.

  alias BitNexus.{Config, Error, HTTP, Request}

  defstruct [:request, :config, :urls, :deadline, failures: 0, timeouts: 0, uncertain?: false]

  # HTTP defines a request with these statuses as not processed, whichever server responds.
  @not_processed [400, 401, 405, 407, 411, 413, 414, 415, 421, 426, 431]
  @not_recorded ~w(queue-full no-space unavailable too-slow)

  defguardp is_temporary(status) when status >= 500 or status in [408, 429]

  @spec run(Request.t(), Config.t()) :: BitNexus.write_result()
  def run(request, config) do
    {last, first} = Enum.split(config.urls, preferred_index(config.urls))
    deadline = now() + config.timeout_ms

    attempt(%__MODULE__{
      request: request,
      config: config,
      urls: first ++ last,
      deadline: deadline
    })
  end

  defp attempt(%{urls: [url | others]} = call) do
    # Retries use new connections, because a gateway may have silently dropped all idle ones.
    options = [timeout_ms: attempt_timeout_ms(call), reuse?: call.failures == 0]
    response = HTTP.request(url, call.request, call.config, options)

    case classify(response, call.request) do
      {:ok, result} ->
        {:ok, result}

      {:error, error} ->
        finish(call, error)

      {action, effect, error} ->
        avoid(url, call.config.urls)

        call = %{
          call
          | urls: if(action == :retry, do: others ++ [url], else: others),
            failures: call.failures + 1,
            timeouts: call.timeouts + if(match?({:error, _, :timeout}, response), do: 1, else: 0),
            uncertain?:
              call.uncertain? or (effect == :maybe_recorded and call.request.body != nil)
        }

        retry(call, delay_ms(call, response), %{error | message: "#{url}: #{error.message}"})
    end
  end

  defp retry(call, delay_ms, error) do
    if call.urls != [] and now() + delay_ms < call.deadline do
      Process.sleep(delay_ms)
      attempt(call)
    else
      finish(call, error)
    end
  end

  defp finish(%{uncertain?: true} = call, error) when error.type not in [:declined, :conflict] do
    fields = call.request.body

    message =
      "the write #{inspect(fields["id"] || fields["key"])} may be recorded: #{error.message}"

    {:unknown, %Error{type: :unknown, message: message, fields: fields}}
  end

  defp finish(_call, error), do: {:error, error}

  # After `:retry`, the call can return to the node. After `:skip`, waiting would not help.
  defp classify({:error, effect, {:tls_alert, {_alert, text}}}, _request),
    do: {:skip, effect, error(:unavailable, String.trim("#{text}"))}

  defp classify({:error, effect, reason}, _request),
    do: {:retry, effect, error(:unavailable, "request failed (#{reason})")}

  defp classify({:ok, %{body: %{"type" => "urn:bitnexus:problem:" <> type}} = response}, request),
    do: classify_problem(type, response.status, response.body, request)

  defp classify({:ok, %{status: status, body: %{} = result}}, request) when status in 200..201,
    do: if(Request.own_result?(request, result), do: {:ok, result}, else: mismatch())

  defp classify({:ok, %{status: status}}, _request) do
    message = "received status #{status} without a node's response"

    cond do
      status in @not_processed -> {:skip, :not_recorded, error(:rejected, message)}
      is_temporary(status) -> {:retry, :maybe_recorded, error(:unavailable, message)}
      true -> {:skip, :maybe_recorded, error(:unavailable, message)}
    end
  end

  defp classify_problem(type, status, problem, request) do
    error = &%Error{type: &1, message: problem["detail"], problem: problem}
    # An unknown route has the type of an unknown account, but proves nothing about the ledger.
    wrong_url? = status == 421 or match?("no endpoint at " <> _, problem["detail"])

    cond do
      type == "declined" and Request.own_decline?(request, problem) -> {:error, error.(:declined)}
      type == "declined" -> mismatch()
      type == "conflict" -> {:error, error.(:conflict)}
      wrong_url? -> {:skip, :not_recorded, error.(:rejected)}
      type == "not-found" -> {:error, error.(:not_found)}
      type in @not_recorded -> {:retry, :not_recorded, error.(:unavailable)}
      is_temporary(status) -> {:retry, :maybe_recorded, error.(:unavailable)}
      true -> {:error, error.(:rejected)}
    end
  end

  defp mismatch,
    do: {:retry, :maybe_recorded, error(:unavailable, "the response does not match the request")}

  defp error(type, message), do: %Error{type: type, message: message}

  # Later calls start at the next node, unless another call has already left this node.
  # Replacing a small integer in :persistent_term causes no global garbage collection.
  defp avoid(url, urls) do
    index = preferred_index(urls)

    if Enum.at(urls, index) == url,
      do: :persistent_term.put({__MODULE__, urls}, rem(index + 1, length(urls)))
  end

  defp preferred_index(urls), do: :persistent_term.get({__MODULE__, urls}, 0)

  # The timeout doubles once all nodes have timed out, so that a slow request can complete.
  defp attempt_timeout_ms(call) do
    factor = 2 ** min(div(call.timeouts, length(call.urls)), 3)
    (call.config.attempt_timeout_ms * factor) |> min(call.deadline - now()) |> max(1)
  end

  # All nodes share the leader's queue, so the Retry-After of a 429 applies to the next node too.
  defp delay_ms(_call, {:ok, %{status: 429, retry_after_ms: ms}}) when ms > 0,
    do: ms + :rand.uniform(100)

  defp delay_ms(call, _response) when call.failures < length(call.config.urls), do: 0
  defp delay_ms(call, _response), do: :rand.uniform(min(25 * call.failures, 1_000))

  defp now, do: System.monotonic_time(:millisecond)
end
