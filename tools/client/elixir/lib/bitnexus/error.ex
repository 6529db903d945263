defmodule BitNexus.Error do
  @moduledoc "The error of `BitNexus`, with the fields of `BitNexusLedger.Error`."

  @type t :: %__MODULE__{type: atom(), message: String.t(), problem: map(), fields: map() | nil}

  defexception [:type, :message, :fields, problem: %{}]
end
