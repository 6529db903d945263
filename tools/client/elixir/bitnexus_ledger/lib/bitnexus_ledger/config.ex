defmodule BitNexusLedger.Config do
  @moduledoc false
  # Merges and validates the settings of one call. Messages omit values, which can be secrets.

  import BitNexusLedger.Fields, only: [is_missing: 1]

  @derive {Inspect, except: [:token]}
  defstruct urls: [],
            token: nil,
            ca_file: nil,
            cluster_id: nil,
            incarnation: nil,
            timeout_ms: 30_000,
            attempt_timeout_ms: 2_000,
            max_connections: 64,
            json_library: JSON

  @type t :: %__MODULE__{}

  @spec load!([BitNexusLedger.option()]) :: t()
  def load!(options) do
    # A release's one-off task starts no application, and has no configuration before the start.
    BitNexusLedger.Application.ensure_started()

    config =
      for {name, value} <- Enum.concat(Application.get_all_env(:bitnexus_ledger), options),
          into: %{},
          do: {name, if(is_missing(value), do: nil, else: value)}

    config = with_pins(config)

    for {name, value} <- Map.merge(Map.from_struct(%__MODULE__{}), config) do
      {valid?, rule} = check(name, value)
      valid? || raise ArgumentError, "the ledger client's setting #{inspect(name)} #{rule}"
    end

    if config[:token], do: Enum.each(config.urls, &check_plain_http!(URI.parse(&1)))
    struct!(__MODULE__, config)
  end

  defp check_plain_http!(%URI{scheme: scheme, host: host}) do
    loopback? = String.downcase(host) =~ ~r/\A(localhost|::1|127(\.\d+){3})\z/

    if scheme == "http" and not loopback? and System.get_env("BITNEXUS_INSECURE_HTTP") != "1" do
      raise ArgumentError,
            "plain HTTP would expose the token on its way to #{host}. Use https, " <>
              "or set BITNEXUS_INSECURE_HTTP=1 if the network encrypts all traffic"
    end
  end

  # BITNEXUS_INCARNATION belongs to BITNEXUS_CLUSTER_ID, so it does not apply to another cluster.
  defp with_pins(config) do
    pinned = pin("BITNEXUS_CLUSTER_ID")
    cluster_id = config[:cluster_id] || pinned
    same? = pinned == nil or (is_binary(cluster_id) and String.downcase(cluster_id) == pinned)
    incarnation = config[:incarnation] || if(same?, do: pin("BITNEXUS_INCARNATION"))
    Map.merge(config, %{cluster_id: cluster_id, incarnation: incarnation})
  end

  defp pin(variable) do
    pinned = variable |> System.get_env("") |> String.trim() |> String.downcase()
    if pinned != "", do: pinned
  end

  defp check(:urls, urls) do
    {is_list(urls) and urls != [] and Enum.all?(urls, &url?/1),
     ~s(must be a list of URLs such as ["http://127.0.0.1:8001"], without credentials or queries)}
  end

  defp check(name, value) when name in [:token, :cluster_id, :incarnation] do
    {is_nil(value) or (is_binary(value) and value =~ ~r/\A[!-~]+\z/),
     "must be nil, or a non-empty ASCII string without spaces or line breaks"}
  end

  defp check(name, value) when name in [:timeout_ms, :attempt_timeout_ms, :max_connections],
    do: {is_integer(value) and value > 0, "must be a positive integer"}

  defp check(:ca_file, path),
    do:
      {is_nil(path) or (is_binary(path) and File.regular?(path, [:raw])), "must name a PEM file"}

  defp check(:json_library, module) do
    {is_atom(module) and Code.ensure_loaded?(module),
     "must be an installed module such as Jason. The default, JSON, needs Elixir 1.18"}
  end

  defp check(_name, _value) do
    names = %__MODULE__{} |> Map.from_struct() |> Map.keys() |> Enum.sort()
    {false, "does not exist. The settings are #{Enum.join(names, ", ")}"}
  end

  defp url?(url) do
    is_binary(url) and
      match?(
        {:ok,
         %URI{
           scheme: scheme,
           host: <<_, _::binary>>,
           port: port,
           userinfo: nil,
           query: nil,
           fragment: nil
         }}
        when scheme in ~w(http https) and port in 1..65_535,
        URI.new(url)
      )
  end
end
