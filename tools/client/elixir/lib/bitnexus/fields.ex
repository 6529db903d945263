defmodule BitNexus.Fields do
  @moduledoc false
  # Converts Elixir terms to plain JSON values, so that every JSON library sends the same content.

  alias BitNexus.Error

  @spec normalize(term()) :: {:ok, map()} | {:error, Error.t()}
  def normalize([]), do: {:ok, %{}}

  def normalize(fields) do
    case plain(fields, "fields") do
      %{} = object -> {:ok, object}
      _other -> reject("fields", "must be a map or a keyword list")
    end
  rescue
    error in Error -> {:error, error}
  end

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

  defp plain(%type{}, path),
    do: reject(path, "is a #{inspect(type)}. Convert it to a map or a string")

  defp plain(%{} = map, path), do: object(map, path)
  defp plain([{key, _} | _] = pairs, path) when not is_tuple(key), do: object(pairs, path)
  defp plain(list, path) when is_list(list), do: Enum.map(list, &plain(&1, path))
  defp plain(value, _path) when is_number(value) or value in [nil, true, false], do: value
  defp plain(atom, _path) when is_atom(atom), do: Atom.to_string(atom)

  defp plain(text, path) when is_binary(text) do
    if String.valid?(text), do: text, else: reject(path, "is not UTF-8. Use Base.encode16/1")
  end

  defp plain(value, path), do: reject(path, "has no JSON form: #{inspect(value)}")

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
