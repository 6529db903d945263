defmodule BitNexusLedger.Error do
  @moduledoc """
  The cause of `{:error, error}`, `{:partial, error}` or `{:unknown, error}`.

    * `problem` has the node's problem details (RFC 9457), such as the `"reason"` of a decline.
      For a declined group, it is the result of the member that failed.
      It is empty if the error is not from a node.
    * `fields` is set if the outcome is unknown. It has the write's fields with its id or key.
    * `outcomes` is set if items of a batch have failed for good. It has `{:ok, result}` or
      `{:error, error}` for each item of the request. The result of a group is a list.
  """

  @type t :: %__MODULE__{
          type:
            :declined | :conflict | :rejected | :not_found | :unavailable | :partial | :unknown,
          message: String.t(),
          problem: map(),
          fields: map() | nil,
          outcomes: [{:ok, map() | [map()]} | {:error, t()}] | nil
        }

  defexception [:type, :message, :fields, :outcomes, problem: %{}]

  @doc false
  @spec unwrap!({:ok, result} | {:error, t()}) :: result when result: term()
  def unwrap!({:ok, result}), do: result
  def unwrap!({:error, error}), do: raise(error)
end
