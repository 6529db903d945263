defmodule BitNexusLedger.Error do
  @moduledoc """
  The cause of `{:error, error}` or `{:unknown, error}`.

    * `problem` has the node's problem details (RFC 9457), such as the `"reason"` of a decline.
      For a declined group, it is the result of the member that failed.
      It is empty if the error is not from a node.
    * `fields` is set if the outcome is unknown. It has the write's fields with its id or key.
  """

  @type t :: %__MODULE__{
          type: :declined | :conflict | :rejected | :not_found | :unavailable | :unknown,
          message: String.t(),
          problem: map(),
          fields: map() | nil
        }

  defexception [:type, :message, :fields, problem: %{}]

  @doc false
  @spec unwrap!({:ok, result} | {:error, t()}) :: result when result: term()
  def unwrap!({:ok, result}), do: result
  def unwrap!({:error, error}), do: raise(error)
end
