# A program that depends on :bitnexus keeps its configuration, its functions and its error type.
import ExUnit.Assertions

record = %{user_id: System.os_time(), key: 1, n: 1}
assert {:ok, _} = :ledger_server.record_transaction(record)
assert {:ok, %{"transactions" => [_]}} = BitNexus.transactions(record.user_id)

assert {:error, %BitNexus.Error{type: :conflict}} =
         :ledger_server.record_transaction(%{record | n: 2})

assert {:error, %BitNexus.Error{type: :rejected}} = :ledger_server.record_transaction("text")
assert {:error, %BitNexus.Error{type: :not_found}} = BitNexus.account("missing")
assert {:error, %BitNexus.Error{problem: %{"status" => 401}}} = BitNexus.activity([], token: nil)
