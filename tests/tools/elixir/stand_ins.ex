# Stand-ins for the libraries that the examples of docs/develop/elixir.md use.
defmodule Phoenix.Controller do
  defmacro __using__(_options), do: quote(do: import(Phoenix.Controller))
  def put_status(conn, status), do: Map.put(conn, :status, status)
  def json(conn, body), do: {Map.get(conn, :status, 200), body}
end

defmodule Plug.Conn do
  def read_body(conn, length: limit),
    do: {if(byte_size(conn.body) > limit, do: :more, else: :ok), conn.body, conn}

  def send_resp(conn, status, _body), do: Map.put(conn, :status, status)
  def halt(conn), do: Map.put(conn, :halted, true)
end

defmodule Shop.Repo do
  def transaction(function), do: {:ok, function.()}

  def insert_all(table, [row], on_conflict: :nothing),
    do: {if(Process.put({table, row}, true), do: 0, else: 1), nil}
end

defmodule Shop do
  def apply_transfer!(transfer), do: send(self(), {:applied, transfer["id"]})
end

# The application is named like the old platform, so it has its own module of this name.
defmodule BitNexus do
  def platform?, do: true
end
