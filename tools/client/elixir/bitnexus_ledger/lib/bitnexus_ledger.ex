defmodule BitNexusLedger do
  @moduledoc """
  The client of BitNexus Ledger. Each call runs in the caller's process, retries safely and fails
  over between nodes.

      config :bitnexus_ledger, urls: ["http://127.0.0.1:8001", "http://127.0.0.1:8002"]

      BitNexusLedger.transfer(id: "order-17", from: "ada", to: "shop", amount: "19.99", currency: :EUR)

  Requests and results have the fields of the HTTP API. The last argument of each function
  overrides the application's configuration.

  A transfer, an increase, a capture and a reversal take `force: true`, which ignores floors,
  ceilings and freezes, and needs the right `force`. Their results then have `"forced" => true`.
  """

  alias BitNexusLedger.{Call, Error, Events, Request, Webhook}

  @typedoc "A map, a struct or a keyword list. An amount is a string or a `Decimal`."
  @type fields :: map() | keyword()
  @type name :: String.t() | integer() | atom()
  @type read_result :: {:ok, map()} | {:error, Error.t()}
  @typedoc "After `:unknown`, the write may be recorded. Repeat it with the error's `fields`."
  @type write_result :: read_result() | {:unknown, Error.t()}
  @type option ::
          {:urls, [String.t()]}
          | {:token | :ca_file | :cluster_id | :incarnation, String.t() | nil}
          | {:timeout_ms | :attempt_timeout_ms | :max_connections, pos_integer()}
          | {:json_library, module()}

  @doc "Records an event that moves no money, with `user_id`, `kind`, `payload` and `key`."
  @spec record_transaction(fields(), [option()]) :: write_result()
  def record_transaction(fields, options \\ []),
    do: write(["transactions"], fields, options)

  @doc "Returns a page of a user's records. Pass its `next` as `after` until `next` is nil."
  @spec transactions(name(), fields(), [option()]) :: read_result()
  def transactions(user_id, query \\ [], options \\ []),
    do: read(["transactions", user_id], query, options)

  @doc "Opens `account` in `currency`, or returns the account if it exists with these settings."
  @spec open_account(fields(), [option()]) :: write_result()
  def open_account(fields, options \\ []),
    do: write(["accounts"], fields, options)

  @doc "Returns an account with its balance."
  @spec account(name(), fields(), [option()]) :: read_result()
  def account(name, query \\ [], options \\ []),
    do: read(["accounts", name], query, options)

  @doc "Moves money. With `hold_s`, it only reserves the money for that many seconds."
  @spec transfer(fields(), [option()]) :: write_result()
  def transfer(fields, options \\ []),
    do: write(["transfers"], fields, options)

  @doc "Posts a hold, or only `amount` of the hold."
  @spec capture(name(), fields(), [option()]) :: write_result()
  def capture(hold_id, fields, options \\ []),
    do: write(["transfers", hold_id, "capture"], fields, options)

  @doc "Releases a hold, or only `amount` of the hold."
  @spec void(name(), fields(), [option()]) :: write_result()
  def void(hold_id, fields, options \\ []),
    do: write(["transfers", hold_id, "void"], fields, options)

  @doc "Refunds a transfer or a capture, in full or by `amount`."
  @spec reverse(name(), fields(), [option()]) :: write_result()
  def reverse(original_id, fields, options \\ []),
    do: write(["transfers", original_id, "reverse"], fields, options)

  @doc "Returns a transfer with its current status, even if it was declined."
  @spec get_transfer(name(), fields(), [option()]) :: read_result()
  def get_transfer(id, query \\ [], options \\ []),
    do: read(["transfers", id], query, options)

  @doc "Returns a page of the transfers that match filters such as `under: account`."
  @spec activity(fields(), [option()]) :: read_result()
  def activity(query \\ [], options \\ []),
    do: read(["activity"], query, options)

  @doc """
  Reads any route. `path` has the segments after `/api/v1/ledger`, such as
  `["accounts", "ada", "statement"]`. `cluster`, `access` and `tokens` follow `/api/v1` instead.
  """
  @spec read([name()], fields(), [option()]) :: read_result() | {:ok, String.t()}
  def read(path, query \\ [], options \\ []) do
    with {:ok, request} <- Request.read(path, query), do: Call.run(request, options)
  end

  @doc """
  Sends any write of the ledger, such as an account change to `["accounts", "ada"]` or a group to
  `["operations"]`. It generates missing ids, and sends the atom `:json_null` as null.
  """
  @spec write([name()], fields(), [option()]) :: write_result() | {:partial, Error.t()}
  def write(path, fields, options \\ []) do
    with {:ok, request} <- Request.write(path, fields), do: Call.run(request, options)
  end

  @doc "Returns a lazy stream of a route's pages, which raises `BitNexusLedger.Error`."
  @spec pages([name()], fields(), [option()]) :: Enumerable.t()
  def pages(path, query \\ [], options \\ []) do
    Stream.unfold(Error.unwrap!(Request.read(path, query)), fn
      :done ->
        nil

      request ->
        case Error.unwrap!(Call.run(request, options)) do
          %{"next" => nil} = page -> {page, :done}
          %{"next" => _} = page -> {page, Request.next_page(request, page)}
          _other -> raise Error, type: :rejected, message: "#{request.path} returned no page"
        end
    end)
  end

  @doc """
  Returns an endless stream of the committed blocks, from the index `from`. The stream resumes at
  another node after a failure, and raises `BitNexusLedger.Error` if no node accepts it in time.
  """
  @spec events(fields(), [option()]) :: Enumerable.t()
  def events(query, options \\ []),
    do: Events.stream(Error.unwrap!(Request.events(query)), options)

  @doc """
  Returns a webhook's event if its signature is valid and at most five minutes old. `body` is the
  request's raw body. `secret` can list several secrets, separated by spaces.
  """
  @spec verify_webhook(binary(), Enumerable.t(), String.t()) :: read_result()
  defdelegate verify_webhook(body, headers, secret), to: Webhook, as: :verify
end
