defmodule BitNexus do
  @moduledoc """
  The client of BitNexus Ledger. Each call runs in the caller's process, retries safely and fails
  over between nodes.

      config :bitnexus, urls: ["http://127.0.0.1:8001", "http://127.0.0.1:8002"]

      BitNexus.transfer(id: "order-17", from: "ada", to: "shop", amount: "19.99", currency: :EUR)

  Requests and results have the fields of the HTTP API. The last argument of each function
  overrides the application's configuration.
  """

  alias BitNexus.{Call, Config, Error, Request}

  @typedoc "A map or a keyword list. An amount is a string or a `Decimal`, and never a number."
  @type fields :: map() | keyword()
  @type name :: String.t() | integer() | atom()
  @type read_result :: {:ok, map()} | {:error, Error.t()}
  @typedoc "After `:unknown`, the write may be recorded. Repeat it with the error's `fields`."
  @type write_result :: read_result() | {:unknown, Error.t()}
  @type option ::
          {:urls, [String.t()]}
          | {:token | :ca_file | :cluster_id | :incarnation, String.t() | nil}
          | {:timeout_ms | :attempt_timeout_ms, pos_integer()}
          | {:json_library, module()}

  @doc "Records an event that moves no money, with `user_id`, `kind`, `payload` and `key`."
  @spec record_transaction(fields(), [option()]) :: write_result()
  def record_transaction(fields, options \\ []),
    do: run(Request.write(["transactions"], fields, "block_hash"), options)

  @doc "Returns a page of a user's records. Pass its `next` as `after` until `next` is nil."
  @spec transactions(name(), fields(), [option()]) :: read_result()
  def transactions(user_id, query \\ [], options \\ []),
    do: run(Request.read(["transactions", user_id], query, "transactions"), options)

  @doc "Opens `account` in `currency`, or returns the account if it exists with these settings."
  @spec open_account(fields(), [option()]) :: write_result()
  def open_account(fields, options \\ []),
    do: run(Request.write(["accounts"], fields, "balance"), options)

  @doc "Returns an account with its balance."
  @spec account(name(), fields(), [option()]) :: read_result()
  def account(name, query \\ [], options \\ []),
    do: run(Request.read(["accounts", name], query, "balance"), options)

  @doc "Moves money. With `hold_s`, it only reserves the money for that many seconds."
  @spec transfer(fields(), [option()]) :: write_result()
  def transfer(fields, options \\ []),
    do: run(Request.write(["transfers"], fields, "postings"), options)

  @doc "Posts a hold, or only `amount` of the hold."
  @spec capture(name(), fields(), [option()]) :: write_result()
  def capture(hold_id, fields, options \\ []),
    do: run(Request.write(["transfers", hold_id, "capture"], fields, "postings"), options)

  @doc "Releases a hold, or only `amount` of the hold."
  @spec void(name(), fields(), [option()]) :: write_result()
  def void(hold_id, fields, options \\ []),
    do: run(Request.write(["transfers", hold_id, "void"], fields, "postings"), options)

  @doc "Refunds a transfer or a capture, in full or by `amount`."
  @spec reverse(name(), fields(), [option()]) :: write_result()
  def reverse(original_id, fields, options \\ []),
    do: run(Request.write(["transfers", original_id, "reverse"], fields, "postings"), options)

  @doc "Returns a transfer with its current status, even if it was declined."
  @spec get_transfer(name(), fields(), [option()]) :: read_result()
  def get_transfer(id, query \\ [], options \\ []),
    do: run(Request.read(["transfers", id], query, "postings"), options)

  @doc "Returns a page of the transfers that match filters such as `under: account`."
  @spec activity(fields(), [option()]) :: read_result()
  def activity(query \\ [], options \\ []),
    do: run(Request.read(["activity"], query, "transfers"), options)

  defp run(built, options) do
    with {:ok, request} <- built, do: Call.run(request, Config.load!(options))
  end
end
