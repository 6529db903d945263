defmodule BitNexusLedger.Request do
  @moduledoc false
  # Builds a request, and checks that a response belongs to it. A read has no `body`.
  # `ids` has an id or nil for each operation, in the order of the results.

  import BitNexusLedger.Fields, only: [is_missing: 1]
  alias BitNexusLedger.{Error, Fields, Id, Response}

  defstruct [
    :method,
    :segments,
    :path,
    :body,
    :account,
    :timeout_ms,
    query: %{},
    ids: [nil],
    stream?: false
  ]

  @type t :: %__MODULE__{}
  @type built :: {:ok, t()} | {:error, Error.t()}

  @text_fields ~w(user_id id key reference account from to original)
  @nullable_fields ~w(memo reference metadata payload)
  @lists %{
    ["operations"] => "operations",
    ["transfers", "batch"] => "transfers",
    ["transaction-batches"] => "transactions"
  }
  @outside_ledger ~w(access cluster tokens)
  @without_timeout ~w(access blocks cluster events)
  @misplaced_token "token is a setting. Pass it in a separate last argument"

  @spec write([BitNexusLedger.name()], BitNexusLedger.fields()) :: built()
  def write(segments, fields) do
    request = new("POST", segments)
    fields = Error.unwrap!(Fields.normalize(fields))

    case request.segments do
      [first | _] when first in @outside_ledger ->
        reject("#{request.path} takes no id, so a retry would not be safe. Use the command line")

      segments when is_map_key(@lists, segments) ->
        body = list(check(fields), @lists[segments])
        {:ok, %{request | body: body, ids: ids(body, @lists[segments])}}

      ["accounts", name] ->
        {:ok, %{single(request, fields) | method: "PATCH", account: name}}

      _other ->
        {:ok, single(request, fields)}
    end
  rescue
    error in Error -> {:error, error}
  end

  @spec read([BitNexusLedger.name()], BitNexusLedger.fields()) :: built()
  def read(segments, query) do
    request = with_query(new("GET", segments), query)

    case request.segments do
      ["accounts", name] -> {:ok, %{request | account: name}}
      ["transfers", id] -> {:ok, %{request | ids: [id]}}
      ["events"] -> reject("the events are a stream. Use BitNexusLedger.events/2")
      _other -> {:ok, request}
    end
  rescue
    error in Error -> {:error, error}
  end

  # Without `from`, a reconnection before the first event could skip blocks.
  @spec events(BitNexusLedger.fields()) :: built()
  def events(query) do
    request = with_query(new("GET", ["events"]), query)
    request.query["from"] || reject("from is required. It is the index of the first block")
    {:ok, %{request | stream?: true}}
  rescue
    error in Error -> {:error, error}
  end

  @doc "Returns the request for the page after `page`. Proofs and accounts keep their block."
  @spec next_page(t(), map()) :: t()
  def next_page(request, page) do
    position = page |> Map.take(["size"]) |> Map.put("after", page["next"])

    block =
      if request.segments == ["accounts"], do: %{"at_index" => page["read_index"]}, else: %{}

    %{request | query: request.query |> Map.merge(position) |> Map.merge(block)}
  end

  @doc "Returns the path and the query, with the node's timeout if the route takes a timeout."
  @spec target(t(), pos_integer()) :: String.t()
  def target(%{segments: [first | _]} = request, timeout_ms) do
    timeout = if first in @without_timeout, do: [], else: [timeout_ms: timeout_ms]
    request.path <> "?" <> URI.encode_query(Enum.concat(request.query, timeout), :rfc3986)
  end

  @doc "Returns false if a result, a decline or a conflict is not about this request."
  @spec own_response?(t(), Response.t()) :: boolean()
  def own_response?(request, %{body: %{"type" => _} = problem})
      when is_map_key(problem, "results") or is_map_key(problem, "receipts"),
      do: list?(request) and own_ids?(request, items(request, problem))

  def own_response?(request, %{body: %{"type" => "urn:bitnexus:problem:declined"} = problem}) do
    case request do
      %{method: "GET", segments: ["receipts", id]} -> Id.same?(id, problem["id"])
      %{method: "GET"} -> false
      # A node declines a whole list only if it lists the decline of each item.
      _write -> not list?(request) and own_ids?(request, [problem])
    end
  end

  def own_response?(request, %{body: %{"type" => "urn:bitnexus:problem:conflict", "id" => id}}),
    do: Enum.any?(request.ids, &(is_nil(&1) or Id.same?(&1, id)))

  def own_response?(request, %{status: status, body: %{} = result})
      when status in [200, 201, 207] do
    field = result_field(request)

    cond do
      request.stream? or result == %{} or (field && not is_map_key(result, field)) -> false
      list?(request) -> own_ids?(request, result[field])
      request.account -> result["account"] == request.account
      true -> own_ids?(request, [result])
    end
  end

  def own_response?(_request, _response), do: true

  @doc "Returns the result of each operation of a batch or a group, and otherwise an empty list."
  @spec items(t(), term()) :: [map()]
  def items(request, body),
    do: if(list?(request), do: body["results"] || body["receipts"] || [], else: [])

  @doc "Returns the results by item of the request. The entry of a group is a list."
  @spec by_item(t(), [map()]) :: [map() | [map()]]
  def by_item(%{segments: ["operations"], body: body}, results) do
    groups = Enum.map(body["operations"], & &1["atomic"]) ++ (body["groups"] || [])

    {entries, []} =
      Enum.map_reduce(groups, results, fn
        nil, [result | rest] -> {result, rest}
        members, rest -> Enum.split(rest, length(members))
      end)

    entries
  end

  def by_item(_request, results), do: results

  defp list?(request), do: request.body != nil and is_map_key(@lists, request.segments)

  defp own_ids?(%{ids: ids}, results) do
    is_list(results) and length(results) == length(ids) and
      Enum.all?(Enum.zip(ids, results), fn {id, result} ->
        is_map(result) and (is_nil(id) or Id.same?(id, result["id"]))
      end)
  end

  # A field that every result of the route has.
  defp result_field(request) do
    case {request.method, request.segments} do
      {"POST", ["transaction-batches"]} -> "receipts"
      {"POST", segments} when is_map_key(@lists, segments) -> "results"
      {"POST", ["transactions"]} -> "block_hash"
      {"POST", ["accounts"]} -> "balance"
      {"POST", ["transfers" | _]} -> "postings"
      {_method, ["accounts", _]} -> "balance"
      {"GET", ["transfers", _]} -> "postings"
      {"GET", ["transactions", _]} -> "transactions"
      {"GET", ["activity"]} -> "transfers"
      _other -> nil
    end
  end

  defp new(method, [_ | _] = segments) do
    segments = Enum.map(segments, &segment/1)
    root = if hd(segments) in @outside_ledger, do: "/api/v1/", else: "/api/v1/ledger/"
    path = Enum.map_join(segments, "/", fn text -> URI.encode(text, &URI.char_unreserved?/1) end)
    %__MODULE__{method: method, segments: segments, path: root <> path}
  end

  defp new(_method, _path), do: reject(~s(the path must be a list such as ["accounts", "ada"]))

  # A proxy resolves dot segments, so the request would reach another route.
  defp segment(name) when is_binary(name) or is_integer(name) or is_atom(name) do
    if is_missing(name) or "#{name}" in ["", ".", ".."],
      do: reject("#{inspect(name)} cannot be used as a name or an id"),
      else: "#{name}"
  end

  # The message omits the value, which can be a struct with a secret.
  defp segment(_other), do: reject("a name or an id must be a string, an integer or an atom")

  # Only a position may be nil, because dropping a filter could return other users' transfers.
  defp with_query(request, query) do
    query = Error.unwrap!(Fields.normalize(query))
    query = Map.reject(query, &(&1 in [{"after", nil}, {"previous_hash", nil}]))

    # Proxies log URLs.
    if is_map_key(query, "token"), do: reject(@misplaced_token)

    for {name, value} <- query,
        value in [nil, :json_null] or is_map(value) or is_list(value),
        do: reject("the parameter #{name} must be one value, not #{inspect(value)}")

    {timeout_ms, query} = Map.pop(query, "timeout_ms")
    %{request | query: query, timeout_ms: timeout_ms && timeout(timeout_ms)}
  end

  defp timeout(value) do
    case Integer.parse("#{value}") do
      {timeout_ms, ""} when timeout_ms > 0 -> timeout_ms
      _invalid -> reject("timeout_ms must be a positive integer, not #{inspect(value)}")
    end
  end

  defp single(request, fields) do
    body = fields |> check() |> with_id()
    %{request | body: body, ids: [body["id"]], account: body["account"]}
  end

  defp list(fields, "operations") do
    fields
    |> Map.put_new("operations", [])
    |> Map.update!("operations", &operations(&1, fields["atomic"] == true))
    |> Map.replace_lazy("groups", fn groups -> Enum.map(list!(groups), &operations(&1, true)) end)
  end

  defp list(fields, name),
    do: Map.put(fields, name, Enum.map(list!(fields[name]), &with_id(check(&1))))

  # The node derives the other ids of a group from its first id, so a second generated id would
  # make a repeated call conflict.
  defp operations(items, atomic?) do
    members = Enum.map(list!(items), &member(&1, atomic?))
    identified? = atomic? and Enum.any?(members, fn {_kind, body} -> identified?(body) end)

    for {{kind, body}, position} <- Enum.with_index(members) do
      derived? = atomic? and (identified? or position > 0)
      %{kind => if(derived? or kind == "atomic", do: body, else: with_id(body))}
    end
  end

  defp member(%{"atomic" => group} = item, false = _in_group?) when map_size(item) == 1,
    do: {"atomic", operations(group, true)}

  defp member(%{} = item, _in_group?) when map_size(item) == 1 do
    [{kind, body}] = Map.to_list(item)
    if kind == "atomic", do: reject("a group cannot contain a group"), else: {kind, check(body)}
  end

  defp member(_item, _in_group?),
    do: reject("each operation must have one field, such as %{transfer: fields}")

  defp list!(items) when is_list(items), do: items
  defp list!(_other), do: reject("a batch or a group must be a list of maps")

  defp ids(body, "operations") do
    for item <- Enum.concat([body["operations"] | body["groups"] || []]),
        operation <- item["atomic"] || [item],
        {_kind, member} <- operation,
        do: member["id"]
  end

  defp ids(body, name), do: Enum.map(body[name], & &1["id"])

  defp with_id(body),
    do: if(identified?(body), do: body, else: Map.put(body, "id", Id.generate()))

  defp identified?(body), do: is_map_key(body, "id") or is_map_key(body, "key")

  # The error of an unknown outcome has the fields.
  defp check(%{"token" => _token}), do: reject(@misplaced_token)

  defp check(%{"amount" => amount}) when not is_binary(amount),
    do: reject(~s(amount must be a Decimal or a string such as "19.99", not #{inspect(amount)}))

  defp check(%{} = fields), do: Map.new(fields, &field/1)
  defp check(_other), do: reject("the fields of an operation must be a map or a keyword list")

  # A missing value must not refund the whole amount, post instead of holding, or remove a limit.
  defp field({name, nil}) when name not in @nullable_fields, do: reject("#{name} must not be nil")
  defp field({name, :json_null}) when name in ~w(id key), do: reject("#{name} must not be null")

  defp field({name, value}) when name in @text_fields and is_integer(value),
    do: {name, Integer.to_string(value)}

  defp field(field), do: field

  defp reject(message), do: raise(Error, type: :rejected, message: message)
end
