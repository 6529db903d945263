defmodule BitNexusLedger.MixProject do
  use Mix.Project

  def project do
    [
      app: :bitnexus_ledger,
      version: "0.13.0",
      description: "The Elixir client of BitNexus Ledger",
      elixir: "~> 1.17"
    ]
  end

  def application do
    [
      mod: {BitNexusLedger.Application, []},
      extra_applications: [:crypto, :logger, :public_key, :ssl]
    ]
  end
end
