defmodule BitNexus do
  @moduledoc """
  The earlier name of `BitNexusLedger`, which documents these functions. They use the configuration
  of `:bitnexus`, and return a `BitNexus.Error`.
  """

  import BitNexusLedger.EarlierName, only: [adapt: 2]

  @type fields :: BitNexusLedger.fields()
  @type name :: BitNexusLedger.name()
  @type option :: BitNexusLedger.option()
  @type read_result :: {:ok, map()} | {:error, BitNexus.Error.t()}
  @type write_result :: read_result() | {:unknown, BitNexus.Error.t()}

  @spec record_transaction(fields(), [option()]) :: write_result()
  def record_transaction(fields, options \\ []),
    do: adapt(&BitNexusLedger.record_transaction(fields, &1), options)

  @spec transactions(name(), fields(), [option()]) :: read_result()
  def transactions(user_id, query \\ [], options \\ []),
    do: adapt(&BitNexusLedger.transactions(user_id, query, &1), options)

  @spec open_account(fields(), [option()]) :: write_result()
  def open_account(fields, options \\ []),
    do: adapt(&BitNexusLedger.open_account(fields, &1), options)

  @spec account(name(), fields(), [option()]) :: read_result()
  def account(name, query \\ [], options \\ []),
    do: adapt(&BitNexusLedger.account(name, query, &1), options)

  @spec transfer(fields(), [option()]) :: write_result()
  def transfer(fields, options \\ []),
    do: adapt(&BitNexusLedger.transfer(fields, &1), options)

  @spec capture(name(), fields(), [option()]) :: write_result()
  def capture(hold_id, fields, options \\ []),
    do: adapt(&BitNexusLedger.capture(hold_id, fields, &1), options)

  @spec void(name(), fields(), [option()]) :: write_result()
  def void(hold_id, fields, options \\ []),
    do: adapt(&BitNexusLedger.void(hold_id, fields, &1), options)

  @spec reverse(name(), fields(), [option()]) :: write_result()
  def reverse(original_id, fields, options \\ []),
    do: adapt(&BitNexusLedger.reverse(original_id, fields, &1), options)

  @spec get_transfer(name(), fields(), [option()]) :: read_result()
  def get_transfer(id, query \\ [], options \\ []),
    do: adapt(&BitNexusLedger.get_transfer(id, query, &1), options)

  @spec activity(fields(), [option()]) :: read_result()
  def activity(query \\ [], options \\ []),
    do: adapt(&BitNexusLedger.activity(query, &1), options)
end
