defmodule BitNexusLedger.Page do
  @moduledoc false
  # Reads one page of a stream. A node of 0.12.0 takes `at_index` only for a single account, so a
  # page of accounts from a newer block is read again, one account at a time.

  alias BitNexusLedger.{Call, Error, Request}

  @spec read(Request.t(), [BitNexusLedger.option()]) :: {:ok, term()} | {:error, Error.t()}
  def read(%{segments: ["accounts"], query: %{"at_index" => index}} = request, options) do
    with {:error, error} <- Call.run(request, options) do
      if error.message =~ "query.at_index",
        do: {:ok, accounts_at(request, index, options)},
        else: {:error, error}
    end
  end

  def read(request, options), do: Call.run(request, options)

  defp accounts_at(request, index, options) do
    query = request.query |> Map.delete("at_index") |> Map.put("min_index", index)

    case Error.unwrap!(Call.run(%{request | query: query}, options)) do
      %{"read_index" => ^index} = page ->
        page

      page ->
        accounts = Enum.flat_map(page["accounts"], &account_at(&1["account"], index, options))
        %{page | "accounts" => accounts, "read_index" => index}
    end
  end

  defp account_at(name, index, options) do
    case Call.run(Error.unwrap!(Request.read(["accounts", name], at_index: index)), options) do
      {:error, %Error{type: :not_found}} -> []
      result -> [Error.unwrap!(result)]
    end
  end
end
