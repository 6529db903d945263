defmodule BitNexusLedger.TransportTest do
  @moduledoc "Framing, timeouts, certificates and the pool, against servers in this process."
  use ExUnit.Case
  import ExUnit.CaptureLog
  import ScriptedServer

  @record [user_id: 1, kind: :login, payload: %{}, key: 1]
  @page ~s({"next": null})
  @first ~s({"next": "first"})

  test "a response is complete exactly at its last byte, in every framing and fragmentation" do
    :rand.seed(:exsss, 1)

    for _ <- 1..100 do
      page = %{
        "text" => Enum.map_join(1..:rand.uniform(30), fn _ -> Enum.random(~w(ë 0 \r\n)) end)
      }

      body = JSON.encode!(page)

      chunks =
        for part <- fragments(body),
            into: "",
            do: "#{Integer.to_string(byte_size(part), 16)};a=b\r\n#{part}\r\n"

      whole =
        Enum.random(["", "HTTP/1.1 103 Early Hints\r\ncontent-length: 1\r\n\r\n"]) <>
          Enum.random([
            "HTTP/1.1 200 OK\r\nContent-Length: #{byte_size(body)}\r\n\r\n#{body}",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n#{chunks}0\r\nA: b\r\n\r\n",
            "HTTP/1.0 200 OK\r\n\r\n#{body}"
          ])

      cut = binary_part(whole, 0, :rand.uniform(byte_size(whole) - 1))

      for {bytes, expected} <- [{whole, page}, {cut, %{"next" => nil}}] do
        parts = fragments(bytes)
        send_parts = fn socket -> Enum.each(parts, &:gen_tcp.send(socket, &1)) end

        options = [
          urls: [serve([send_parts]), serve([response(200, @page)])],
          attempt_timeout_ms: 30_000
        ]

        assert {bytes, BitNexusLedger.read(["users"], [], options)} == {bytes, {:ok, expected}}
      end
    end
  end

  test "headers select the framing and the reuse as RFC 9112 specifies, in every spelling" do
    :rand.seed(:exsss, 1)
    size = byte_size(@first)
    chunked = &"#{&1}\r\n#{@first}\r\n0\r\n\r\n"
    hex = Integer.to_string(size, 16)

    for _ <- 1..5,
        {version, headers, body, expected} <- [
          {"1.1", ["content-length": [size]], @first, :reused},
          {"1.1", ["content-length": [size, size, "0#{size}"]], @first, :reused},
          {"1.1", ["content-length": [3, size]], @first, :invalid},
          {"1.1", ["content-length": ["+#{size}"]], @first, :invalid},
          {"1.1", ["content-length": ["#{size} #{size}"]], @first, :invalid},
          {"1.1", ["content-length": [""]], @first, :invalid},
          {"1.1", ["content-length": [size], connection: ~w(close x)], @first, :closed},
          {"1.1", ["content-length": [size], connection: ~w(x-close x)], @first, :reused},
          {"1.1", ["content-length": [size], "x-request-id": ~w(bx-1 x)], @first, :invalid},
          {"1.0", ["content-length": [size]], @first, :closed},
          {"1.1", ["transfer-encoding": ["chunked"]], chunked.("#{hex} ;a"), :reused},
          {"1.1", ["transfer-encoding": ["chunked"]], chunked.("#{hex}x"), :invalid},
          {"1.1", ["transfer-encoding": ["chunked"]], chunked.("+#{hex}"), :invalid},
          {"1.1", ["transfer-encoding": ["chunked"], "content-length": [3]], chunked.(hex),
           :closed},
          {"1.0", ["transfer-encoding": ["chunked"]], chunked.(hex), :invalid},
          {"1.1", ["transfer-encoding": ["identity"], "content-length": [3]], @first,
           :until_close},
          {"1.1", [], @first, :until_close}
        ] do
      bytes = "HTTP/#{version} 200 OK\r\n#{spell(headers)}\r\n#{body}"

      first = fn socket ->
        :gen_tcp.send(socket, bytes)

        if expected != :until_close and match?({:ok, _}, :gen_tcp.recv(socket, 0)),
          do: :gen_tcp.send(socket, response(200, ~s({"next": "reused"})))
      end

      url = serve([first, response(200, @page), response(200, @page)])
      read = fn -> BitNexusLedger.read(["users"], [], urls: [url], attempt_timeout_ms: 30_000) end
      pages = for {:ok, page} <- [read.(), read.()], do: page["next"]
      outcomes = %{reused: ["first", "reused"], invalid: [nil, nil]}
      assert {bytes, pages} == {bytes, Map.get(outcomes, expected, ["first", nil])}
    end
  end

  test "a gateway can add its request id to the client's" do
    echo = fn request ->
      [own] = Regex.run(~r/x-request-id: .*\n/, request)
      response(200, @page, own <> "x-request-id: gateway-1\r\n")
    end

    serve = fn socket -> :ssl.send(socket, echo.(elem(:ssl.recv(socket, 0), 1))) end
    {url, ca_file} = serve_tls(certificate(), serve: &(serve.(&1) && :ssl.recv(&1, 0)))
    assert {:ok, _} = BitNexusLedger.read(["users"], [], urls: [url], ca_file: ca_file)
  end

  test "after a reset, a body without a length counts only as an error or as valid JSON" do
    reset = fn bytes ->
      fn socket ->
        :gen_tcp.send(socket, "HTTP/1.1 " <> bytes)
        :inet.setopts(socket, linger: {true, 0})
      end
    end

    text = "content-type: text/plain\r\n"
    url = serve([reset.("200 OK\r\n#{text}\r\nhalf a he"), response(200, "a head", text)])
    assert {:ok, "a head"} = BitNexusLedger.read(["head"], [], urls: [url])

    for {bytes, expected} <- [
          {"401 No\r\n\r\nno", :rejected},
          {"413 No\r\n\r\n", :rejected},
          {~s(404 No\r\n\r\n{"type": "urn:bitnexus:problem:not-found"}), :not_found},
          {~s(201 OK\r\n\r\n{"block_hash": "00"}), :ok},
          {~s(201 OK\r\n\r\n{"block_hash": "0), :conflict}
        ] do
      url = serve([reset.(bytes), problem(409, "conflict")])
      {tag, result} = BitNexusLedger.record_transaction(@record, urls: [url])
      assert {bytes, if(tag == :ok, do: :ok, else: result.type)} == {bytes, expected}
    end
  end

  test "over TLS, a body without a length is complete only if it is valid JSON" do
    requests = :atomics.new(1, [])

    serve = fn socket ->
      with {:ok, _request} <- :ssl.recv(socket, 0) do
        body = if :atomics.add_get(requests, 1, 1) == 1, do: ~s({"next"), else: @page
        :ssl.send(socket, "HTTP/1.1 200 OK\r\n\r\n" <> body)
        :ssl.close(socket)
      end
    end

    {url, ca_file} = serve_tls(certificate(), serve: serve)

    assert {:ok, %{"next" => nil}} =
             BitNexusLedger.read(["users"], [], urls: [url], ca_file: ca_file)
  end

  @tag timeout: 30_000
  test "timeout_ms limits a call among the filters, with an endless response and with a blocked body" do
    long = [timeout_ms: 600_000, attempt_timeout_ms: 600_000]

    endless = fn socket ->
      "HTTP/1.1 100 Continue\r\n\r\n"
      |> List.wrap()
      |> Stream.cycle()
      |> Enum.find(&(:gen_tcp.send(socket, &1) != :ok))
    end

    for responses <- [[], [endless]] do
      assert {:error, %{type: :unavailable}} =
               BitNexusLedger.account(
                 "ada",
                 [timeout_ms: 100],
                 [urls: [serve(responses)]] ++ long
               )
    end

    {url, ca_file} = serve_tls(certificate(), serve: fn _socket -> Process.sleep(:infinity) end)
    large = Keyword.put(@record, :payload, String.duplicate("a", 8_000_000))

    for url <- [serve([]), url] do
      options = [urls: [url], ca_file: ca_file, timeout_ms: 1_000]

      assert {_unknown_or_unsent, %BitNexusLedger.Error{}} =
               BitNexusLedger.record_transaction(large, options)
    end
  end

  test "a read is not repeated behind the call's back after a 503 with Retry-After" do
    busy = problem(503, "unavailable", "retry-after: 0\r\n")
    urls = [serve([busy, busy]), serve([response(200, @page)])]
    assert {:ok, _} = BitNexusLedger.read(["users"], [], urls: urls, attempt_timeout_ms: 30_000)
    for _ <- urls, do: assert_received({:request, _})
    refute_received _
  end

  test "a call stays at a node whose idle connection has stray bytes" do
    test = self()

    stray = fn socket ->
      :gen_tcp.send(socket, keep_alive(response(200, @page)))
      send(test, {:server, self()})
      receive do: (:idle -> :gen_tcp.send(socket, response(200, ~s({"next": "stray"}))))
      send(test, :sent)
    end

    urls = [serve([stray, response(200, @page)]), serve([problem(403, "forbidden")])]
    options = [urls: urls, attempt_timeout_ms: 30_000]
    assert {:ok, page} = BitNexusLedger.read(["users"], [], options)
    assert_receive {:server, server}
    send(server, :idle)
    assert_receive :sent
    assert {:ok, ^page} = BitNexusLedger.read(["users"], [], options)
  end

  test "if an application stops during a call, the caller gets an outcome and no log has the token" do
    for application <- [:bitnexus_ledger, :ssl] do
      test = self()
      report = fn socket -> send(test, :ssl.recv(socket, 0)) && Process.sleep(:infinity) end
      {url, ca_file} = serve_tls(certificate(), serve: report)

      urls = [url, serve([problem(403, "forbidden")])]
      options = [urls: urls, ca_file: ca_file, token: "secret", attempt_timeout_ms: 30_000]

      {result, log} =
        with_log(fn ->
          call = Task.async(fn -> BitNexusLedger.record_transaction(@record, options) end)
          assert_receive {:ok, _request}
          :ok = Application.stop(application)
          Task.await(call, :infinity)
        end)

      :ok = Application.start(application)
      assert {:unknown, _} = result
      refute inspect(result) <> log =~ "secret"
    end
  end

  test "a call does not start the application again after a stop" do
    :ok = Application.stop(:bitnexus_ledger)
    on_exit(fn -> Application.start(:bitnexus_ledger) end)
    url = serve([response(200, ~s({"next": null}))])
    assert {:error, error} = BitNexusLedger.read(["users"], [], urls: [url])
    assert error.message =~ "is not running"
  end

  test "concurrent calls start the application if it has not run yet" do
    NeverStarted.reset()
    {url, ca_file} = serve_tls(certificate())
    read = fn _ -> BitNexusLedger.read(["users"], [], urls: [url], ca_file: ca_file) end
    results = Task.async_stream(1..20, read, max_concurrency: 20, timeout: :infinity)
    assert Enum.uniq(results) == [ok: {:ok, %{"next" => nil}}]
  end

  test "a call returns while the application controller is blocked, as by a stop callback" do
    NeverStarted.reset()
    on_exit(fn -> Application.start(:bitnexus_ledger) end)
    url = serve([])
    :sys.suspend(:application_controller)
    call = Task.async(fn -> BitNexusLedger.read(["users"], [], urls: [url]) end)
    result = Task.yield(call, 30_000)
    :sys.resume(:application_controller)
    assert {:ok, {:error, error}} = result
    assert error.message =~ "is not running"
  end

  test "a call that is made while the VM stops is unavailable" do
    script = """
    defmodule Flusher do
      def start(_type, url), do: {:ok, spawn_link(Process, :sleep, [:infinity]), url}

      def stop(url) do
        {:error, error} = BitNexusLedger.read(["users"], [], urls: [url])
        IO.write(:stderr, error.message)
      end
    end

    :application.load({:application, :flusher, mod: {Flusher, "#{serve([])}"}})
    Application.start(:flusher)
    System.stop()
    """

    arguments = ["--no-halt", "-pa", Application.app_dir(:bitnexus_ledger, "ebin"), "-e", script]
    {output, 0} = System.cmd("elixir", arguments, stderr_to_stdout: true)
    assert output =~ "is not running"
  end

  test "a self-signed certificate must be in the CA file, be valid now and have the host's name" do
    own = certificate()
    expired = certificate(validity: {{2020, 1, 1}, {2020, 1, 2}})
    named = certificate(name: {:dNSName, ~c"localhost"})

    for {served, trusted, host, expected} <- [
          {own, [certificate(), own], "127.0.0.1", :ok},
          {named, [named], "localhost", :ok},
          {own, [certificate()], "127.0.0.1", :error},
          {own, nil, "127.0.0.1", :error},
          {own, [own], "localhost", :error},
          {named, [named], "127.0.0.1", :error},
          {expired, [expired], "127.0.0.1", :error}
        ] do
      {url, _own_file} = serve_tls(served)

      options = [
        urls: [String.replace(url, "127.0.0.1", host)],
        ca_file: trusted && ca_file(trusted)
      ]

      assert {^expected, result} = BitNexusLedger.read(["users"], [], options)
      if expected == :error, do: assert(result.message =~ "TLS client")
    end
  end

  test "an intermediate certificate must be a CA" do
    name = {:Extension, {2, 5, 29, 17}, false, [iPAddress: <<127, 0, 0, 1>>]}

    for {ca?, expected} <- [{true, :ok}, {false, :error}] do
      root = certificate()
      constraints = {:Extension, {2, 5, 29, 19}, true, {:BasicConstraints, ca?, :asn1_NOVALUE}}
      issuer = issue(root, "issuer", constraints)
      peer = issue(issuer, "peer", name)
      {url, _own_file} = serve_tls(peer, chain: [issuer.cert])
      options = [urls: [url], ca_file: ca_file([root])]
      assert {^expected, _} = BitNexusLedger.read(["users"], [], options)
    end
  end

  test "a burst completes over few connections, although a handshake outlasts an attempt" do
    handshakes = :counters.new(1, [])
    slowly = fn -> Process.sleep(500) && :counters.add(handshakes, 1, 1) end
    {url, ca_file} = serve_tls(certificate(), before_handshake: slowly)
    options = [urls: [url], ca_file: ca_file, attempt_timeout_ms: 50]
    read = fn _ -> BitNexusLedger.read(["users"], [], options) end
    results = Task.async_stream(1..200, read, max_concurrency: 200, timeout: :infinity)
    assert Enum.uniq(results) == [ok: {:ok, %{"next" => nil}}]
    assert :counters.get(handshakes, 1) <= 100
  end

  test "callers that exit return their connections" do
    test = self()

    serve = fn socket ->
      with {:ok, "POST" <> _} <- :ssl.recv(socket, 0),
           do: send(test, :waiting) && :ssl.recv(socket, 0),
           else: (_read -> :ssl.send(socket, response(200, @page)))
    end

    {url, ca_file} = serve_tls(certificate(), serve: serve)
    options = [urls: [url], ca_file: ca_file, attempt_timeout_ms: 30_000]

    callers =
      for _ <- 1..70, do: spawn(fn -> BitNexusLedger.record_transaction(@record, options) end)

    for _ <- 1..64, do: assert_receive(:waiting)
    Enum.each(callers, &Process.exit(&1, :kill))
    assert {:ok, _} = BitNexusLedger.read(["users"], [], options)
  end

  # Writes each list in a random order and letter case, on one line or on several lines.
  defp spell(headers) do
    for {name, values} <- Enum.shuffle(headers), into: "" do
      separator = Enum.random([",", " , ", ",,\t", "\r\n#{name}: "])
      line = "#{name}: #{Enum.join(Enum.shuffle(values), separator)}\r\n"
      Enum.random([line, String.upcase(line)])
    end
  end

  defp fragments(""), do: []

  defp fragments(bytes) do
    {part, rest} = :erlang.split_binary(bytes, min(:rand.uniform(20), byte_size(bytes)))
    [part | fragments(rest)]
  end

  defp certificate(options \\ []) do
    {name, options} = Keyword.pop(options, :name, {:iPAddress, <<127, 0, 0, 1>>})
    names = {:Extension, {2, 5, 29, 17}, false, [name]}
    options = [key: {:namedCurve, :secp256r1}, digest: :sha256, extensions: [names]] ++ options
    :public_key.pkix_test_root_cert(~c"node", options)
  end

  # OTP's own generator adds a key usage, which hides a missing check of the basic constraints.
  defp issue(issuer, name, extension) do
    own = certificate()

    [issuer_fields, fields] =
      for one <- [issuer, own], do: elem(:public_key.pkix_decode_cert(one.cert, :otp), 1)

    subject = {:rdnSequence, [[{:AttributeTypeAndValue, {2, 5, 4, 3}, {:utf8String, name}}]]}

    fields =
      fields
      |> put_elem(4, elem(issuer_fields, 6))
      |> put_elem(6, subject)
      |> put_elem(10, [extension])

    %{own | cert: :public_key.pkix_sign(fields, issuer.key)}
  end

  defp ca_file(certificates) do
    file = Path.join(System.tmp_dir!(), "#{BitNexusLedger.Id.generate()}.pem")

    File.write!(
      file,
      :public_key.pem_encode(
        for %{cert: der} <- certificates, do: {:Certificate, der, :not_encrypted}
      )
    )

    on_exit(fn -> File.rm(file) end)
    file
  end

  # Returns a server's URL and a CA file for it. By default, each request receives a page.
  defp serve_tls(certificate, options \\ []) do
    {:ok, listener} = :gen_tcp.listen(0, [:binary, ip: :loopback, active: false, backlog: 500])
    {:ok, port} = :inet.port(listener)

    tls = [
      cert: [certificate.cert | options[:chain] || []],
      key: {:ECPrivateKey, :public_key.der_encode(:ECPrivateKey, certificate.key)}
    ]

    spawn_link(fn -> accept(listener, tls, options) end)
    {"https://127.0.0.1:#{port}", ca_file([certificate])}
  end

  defp accept(listener, tls, options) do
    with {:ok, socket} <- :gen_tcp.accept(listener) do
      spawn_link(fn -> accept(listener, tls, options) end)
      Keyword.get(options, :before_handshake, fn -> :ok end).()

      try do
        with {:ok, socket} <- :ssl.handshake(socket, tls),
             do: Keyword.get(options, :serve, &send_pages/1).(socket)
      catch
        :exit, _ssl_stopped -> :ok
      end
    end
  end

  defp send_pages(socket) do
    with {:ok, _request} <- :ssl.recv(socket, 0),
         :ok <- :ssl.send(socket, keep_alive(response(200, @page))),
         do: send_pages(socket)
  end
end
