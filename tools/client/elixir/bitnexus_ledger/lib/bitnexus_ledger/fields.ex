defmodule BitNexusLedger.Fields do
  @moduledoc false
  # Converts Elixir terms to plain JSON values, so that every JSON library sends the same content.

  alias BitNexusLedger.Error

  # Replaces the value of a redacted or virtual Ecto field. No other tuple survives `plain/2`.
  @omitted {__MODULE__, :omitted}
  # A request without one of these fields succeeds, but pays twice or has another meaning.
  @needed_fields [:id, :key, :kind, :amount]

  @doc "Is true for Elixir's and Erlang's spellings of a missing value."
  defguard is_missing(value) when value in [nil, :undefined, :null]

  @doc """
  Returns a map with string keys. A missing value becomes nil, except inside the application's
  data: a payload, metadata, and the top-level fields for which `data?` returns true.

  A redacted or virtual field of an Ecto schema is omitted from that data. Elsewhere a redacted
  field is an error, and so is a virtual `id`, `key`, `kind` or `amount`.
  """
  @spec normalize(term(), (String.t() -> boolean())) :: {:ok, map()} | {:error, Error.t()}
  def normalize(fields, data? \\ fn _name -> false end)
  def normalize([], _data?), do: {:ok, %{}}

  def normalize(fields, data?) do
    case plain(fields, "fields") do
      %{} = object ->
        {data, fields} = Map.split_with(object, fn {name, _value} -> data?.(name) end)
        {:ok, Map.merge(data(data), field(fields))}

      _other ->
        reject("fields", "must be a map, a struct or a keyword list")
    end
  rescue
    error in Error -> {:error, error}
  end

  @doc "Replaces each `:json_null` of normalized fields with nil."
  @spec with_nulls(term()) :: term()
  def with_nulls(:json_null), do: nil

  def with_nulls(%{} = object),
    do: Map.new(object, fn {name, value} -> {name, with_nulls(value)} end)

  def with_nulls(list) when is_list(list), do: Enum.map(list, &with_nulls/1)
  def with_nulls(value), do: value

  defp field({name, @omitted}) do
    advice = "Select only the request's fields with Map.take/2"
    reject(name, "is redacted or virtual in its Ecto schema. #{advice}")
  end

  defp field({name, value})
       when name in ~w(payload metadata) and not is_missing(value) and value != :json_null,
       do: {name, data(value)}

  defp field({name, value}), do: {name, field(value)}
  defp field(%{} = object), do: Map.new(object, &field/1)
  defp field(list) when is_list(list), do: Enum.map(list, &field/1)
  defp field(value) when is_missing(value), do: nil
  defp field(:json_null), do: :json_null
  defp field(value), do: data(value)

  # `undefined` and `null` stay text in data, or a retry of a write from 0.10.0 would conflict.
  defp data(%{} = object),
    do: for({name, value} <- object, value != @omitted, into: %{}, do: {name, data(value)})

  defp data(list) when is_list(list), do: Enum.map(list, &data/1)
  defp data(atom) when is_atom(atom) and atom not in [nil, true, false], do: Atom.to_string(atom)
  defp data(value), do: value

  # Decimal is optional. Its default format can be 1E+2, which is not a valid amount.
  defp plain(value, _path) when is_struct(value, Decimal),
    do: apply(Decimal, :to_string, [value, :normal])

  defp plain(%type{} = value, _path) when type in [Date, Time, DateTime, NaiveDateTime],
    do: type.to_iso8601(value)

  defp plain({{_, _, _} = date, {hour, minute, second}} = value, path) do
    with true <- Enum.all?([hour, minute, second | Tuple.to_list(date)], &is_integer/1),
         {:ok, time} <- NaiveDateTime.from_erl(value) do
      plain(time, path)
    else
      _invalid -> reject(path, "is not a valid date and time")
    end
  end

  defp plain(value, path) when is_struct(value, Ecto.Changeset),
    do: reject(path, "is an Ecto.Changeset, whose params can contain secrets. Pass its struct")

  # The fields of a Range or a MapSet are internal.
  defp plain(%type{} = struct, path) do
    cond do
      Application.get_application(type) == :elixir ->
        reject(path, "is a #{inspect(type)}. Convert it to a map or a string")

      Code.ensure_loaded?(type) and function_exported?(type, :__schema__, 1) ->
        schema(struct, path)

      true ->
        object(Map.from_struct(struct), path)
    end
  end

  defp plain(%{} = map, path), do: object(map, path)
  defp plain([{key, _} | _] = pairs, path) when not is_tuple(key), do: object(pairs, path)
  defp plain(list, path) when is_list(list), do: Enum.map(list, &plain(&1, path))
  defp plain(value, _path) when is_number(value) or is_atom(value), do: value

  defp plain(text, path) when is_binary(text) do
    if String.valid?(text), do: text, else: reject(path, "is not UTF-8. Use Base.encode16/1")
  end

  defp plain(@omitted, _path), do: @omitted

  # The message omits the value, which can contain a secret.
  defp plain(_value, path),
    do: reject(path, "has no JSON form. Convert a tuple or a similar term to a map or a string")

  # Associations depend on what was preloaded, so they would make a retry conflict. Keys that the
  # caller has added to the struct are kept, as in any other struct.
  defp schema(%type{} = struct, path) do
    ignored = [:__struct__, :__meta__ | reflect(type, :associations)]
    virtual = Map.keys(type.__struct__()) -- (ignored ++ type.__schema__(:fields))
    needed = for name <- @needed_fields, Map.get(struct, name) != nil, do: name

    struct
    |> Map.drop(ignored)
    |> Map.merge(Map.from_keys(virtual ++ reflect(type, :redact_fields), @omitted))
    |> object(path)
    |> Map.drop(Enum.map(virtual -- needed, &Atom.to_string/1))
  end

  # A schema has no clause for a feature that it lacks, such as redaction before Ecto 3.5.
  defp reflect(type, feature) do
    type.__schema__(feature)
  rescue
    FunctionClauseError -> []
  end

  defp object(pairs, path) do
    Enum.reduce(pairs, %{}, fn
      {key, value}, object when is_atom(key) or is_binary(key) or is_integer(key) ->
        key = plain(to_string(key), path)
        if is_map_key(object, key), do: reject(path, "has the key #{inspect(key)} twice")
        Map.put(object, key, plain(value, "#{path}.#{key}"))

      _other, _object ->
        reject(path, "must have only atoms, strings or integers as keys")
    end)
  end

  defp reject(path, reason), do: raise(Error, type: :rejected, message: "#{path} #{reason}")
end
