defmodule BitNexus.Request do
  @moduledoc false
  # Builds a request, and checks that a response belongs to it. A read has no `body`.
  # `result_field` is a field that every result of the route has.

  import BitNexus.Fields, only: [is_missing: 1]
  alias BitNexus.{Error, Fields, Id}

  defstruct [:path, :body, :result_field, :id, :account]

  @type t :: %__MODULE__{}
  @type built :: {:ok, t()} | {:error, Error.t()}

  @text_fields ~w(user_id id key reference account from to)
  @nullable_fields ~w(memo reference metadata payload)

  @spec write([BitNexus.name()], BitNexus.fields(), String.t()) :: built()
  def write(segments, fields, result_field) do
    with {:ok, path} <- path(segments),
         {:ok, fields} <- Fields.normalize(fields),
         :ok <- check_money(fields) do
      body = Map.new(fields, &integer_to_text/1)
      body = if body["id"] || body["key"], do: body, else: Map.put(body, "id", Id.generate())
      request = %__MODULE__{path: path, body: body, result_field: result_field}
      {:ok, %{request | id: body["id"], account: body["account"]}}
    end
  end

  @spec read([BitNexus.name()], BitNexus.fields(), String.t()) :: built()
  def read(segments, query, result_field) do
    with {:ok, path} <- path(segments),
         {:ok, query} <- Fields.normalize(query),
         {:ok, query} <- encode_query(query) do
      request = %__MODULE__{path: path <> query, result_field: result_field}

      case segments do
        ["accounts", name] -> {:ok, %{request | account: to_string(name)}}
        ["transfers", id] -> {:ok, %{request | id: to_string(id)}}
        _list -> {:ok, request}
      end
    end
  end

  @spec own_result?(t(), map()) :: boolean()
  def own_result?(request, result) do
    is_map_key(result, request.result_field) and
      if(request.account,
        do: result["account"] == request.account,
        else: own_id?(request, result)
      )
  end

  @spec own_decline?(t(), map()) :: boolean()
  def own_decline?(request, problem), do: request.body != nil and own_id?(request, problem)

  defp own_id?(request, response), do: is_nil(request.id) or Id.same?(request.id, response["id"])

  defp path(segments) do
    case Enum.reject(segments, &segment?/1) do
      [] -> {:ok, "/api/v1/ledger/" <> Enum.map_join(segments, "/", &encode_segment/1)}
      [invalid | _] -> reject("#{inspect(invalid)} cannot be used as a name or an id")
    end
  end

  # :httpc resolves dot segments, so the request would reach another route.
  defp segment?(name) when is_missing(name), do: false

  defp segment?(name),
    do:
      (is_binary(name) or is_integer(name) or is_atom(name)) and "#{name}" not in ["", ".", ".."]

  defp encode_segment(name), do: URI.encode("#{name}", &URI.char_unreserved?/1)

  # Only `after` may be nil, because dropping a filter could return other users' transfers.
  defp encode_query(query) do
    pairs = Enum.reject(query, &(&1 == {"after", nil}))

    case Enum.find(pairs, fn {_, value} -> is_nil(value) or is_map(value) or is_list(value) end) do
      nil -> {:ok, "?" <> URI.encode_query(pairs, :rfc3986)}
      {name, value} -> reject("the parameter #{name} must be one value, not #{inspect(value)}")
    end
  end

  defp check_money(%{"amount" => amount}) when not is_binary(amount),
    do: reject(~s(amount must be a Decimal or a string such as "19.99", not #{inspect(amount)}))

  # A missing value must not refund the whole amount, post instead of holding, or remove a limit.
  defp check_money(fields) do
    case for({name, nil} <- fields, name not in @nullable_fields, do: name) do
      [] -> :ok
      [name | _] -> reject("#{name} must not be nil")
    end
  end

  defp integer_to_text({name, value}) when name in @text_fields and is_integer(value),
    do: {name, Integer.to_string(value)}

  defp integer_to_text(field), do: field

  defp reject(message), do: {:error, %Error{type: :rejected, message: message}}
end
