defmodule BitNexusLedger.Socket do
  @moduledoc false
  # A passive TCP or TLS socket. A failure keeps only its name, because the details of an exit can
  # contain the request and its token.

  @type t :: {:gen_tcp | :ssl, term()}
  @type endpoint :: %{tls?: boolean(), host: String.t(), port: integer(), ca_file: Path.t() | nil}
  @type failure :: {:error, atom() | {:tls_alert, term()}}

  # Without lingering, closing never waits for a frozen node, and cancels the node's work on a read.
  # A reset must differ from a close, because a reset can cut a body without a length.
  @options [
    :binary,
    active: false,
    nodelay: true,
    buffer: 65_536,
    linger: {true, 0},
    show_econnreset: true
  ]

  @spec connect(endpoint(), timeout()) :: {:ok, t()} | failure()
  def connect(endpoint, timeout_ms) do
    deadline = System.monotonic_time(:millisecond) + timeout_ms
    name = to_charlist(endpoint.host)

    case :inet.parse_strict_address(name) do
      {:ok, ip} when tuple_size(ip) == 4 -> open(endpoint, ip, :inet, deadline)
      {:ok, ip} -> open(endpoint, ip, :inet6, deadline)
      {:error, _not_an_address} -> open_name(endpoint, name, deadline)
    end
  end

  @spec write(t(), iodata(), timeout()) :: :ok | failure()
  def write({module, socket}, data, timeout_ms) do
    settings = if module == :ssl, do: :ssl, else: :inet

    guarded(fn ->
      with :ok <- settings.setopts(socket, send_timeout: timeout_ms, send_timeout_close: true),
           do: module.send(socket, data)
    end)
  end

  @spec read(t(), timeout()) :: {:ok, binary()} | failure()
  def read({module, socket}, timeout_ms),
    do: guarded(fn -> module.recv(socket, 0, timeout_ms) end)

  @spec close(t()) :: :ok | failure()
  def close({module, socket}), do: guarded(fn -> module.close(socket) end)

  defp open_name(endpoint, name, deadline) do
    with {:error, reason} when is_atom(reason) and reason != :timeout <-
           open(endpoint, name, :inet, deadline),
         {:error, second} when is_atom(second) <- open(endpoint, name, :inet6, deadline),
         do: {:error, if(reason == :nxdomain, do: second, else: reason)}
  end

  defp open(endpoint, host, family, deadline) do
    guarded(fn ->
      {module, tls} = if endpoint.tls?, do: {:ssl, tls(host, endpoint)}, else: {:gen_tcp, []}
      timeout_ms = max(deadline - System.monotonic_time(:millisecond), 0)

      with {:ok, socket} <-
             module.connect(host, endpoint.port, [family | @options] ++ tls, timeout_ms),
           do: {:ok, {module, socket}}
    end)
  end

  defp tls(host, %{ca_file: ca_file}) do
    [
      if(ca_file, do: {:cacertfile, ca_file}, else: {:cacerts, :public_key.cacerts_get()}),
      verify: :verify_peer,
      verify_fun: {&verify/3, {host, ca_file}},
      reuse_sessions: false,
      customize_hostname_check: name_rules()
    ]
  end

  # OTP refuses a self-signed certificate even if it is trusted, and then skips its other checks.
  defp verify(certificate, {:bad_cert, :selfsigned_peer} = reason, {host, ca_file} = state) do
    name = if is_tuple(host), do: {:ip, host}, else: {:dns_id, host}

    with der when is_binary(der) <- find_trusted(certificate, ca_file),
         {:ok, _key} <- :public_key.pkix_path_validation(der, [der], []),
         true <- :public_key.pkix_verify_hostname(certificate, [name], name_rules()) do
      {:valid, state}
    else
      nil -> {:fail, reason}
      {:error, invalid} -> {:fail, invalid}
      false -> {:fail, {:bad_cert, :hostname_check_failed}}
    end
  end

  defp verify(_certificate, {:bad_cert, _} = reason, _state), do: {:fail, reason}
  defp verify(_certificate, {:extension, _}, state), do: {:unknown, state}
  defp verify(_certificate, :valid_peer, state), do: {:valid, state}

  # OTP 26 accepts an issuer that is not a CA, so any server of a trusted CA could sign any name.
  defp verify({:OTPCertificate, contents, _algorithm, _signature}, :valid, state) do
    extensions = List.wrap(elem(contents, tuple_size(contents) - 1))

    if Enum.any?(extensions, &match?({:Extension, _, _, {:BasicConstraints, true, _}}, &1)),
      do: {:valid, state},
      else: {:fail, {:bad_cert, :missing_basic_constraint}}
  end

  defp find_trusted(_certificate, nil), do: nil

  defp find_trusted(certificate, ca_file) do
    trusted = for {:Certificate, der, _} <- :public_key.pem_decode(File.read!(ca_file)), do: der
    Enum.find(trusted, &(:public_key.pkix_decode_cert(&1, :otp) == certificate))
  end

  defp name_rules, do: [match_fun: :public_key.pkix_verify_hostname_match_fun(:https)]

  defp guarded(operation) do
    with {:error, reason} <- operation.(), do: {:error, cause(reason)}
  catch
    _kind, reason -> {:error, cause(reason)}
  end

  defp cause({:tls_alert, {_alert, _text}} = alert), do: alert
  defp cause(reason) when is_atom(reason), do: reason
  defp cause(reason) when tuple_size(reason) > 0, do: cause(elem(reason, 0))
  defp cause(_reason), do: :closed
end
