defmodule BitNexus.MixProject do
  use Mix.Project

  def project do
    [
      app: :bitnexus,
      version: "0.10.0",
      description: "The Elixir client of BitNexus Ledger",
      elixir: "~> 1.17"
    ]
  end

  def application, do: [extra_applications: [:crypto, :inets, :public_key, :ssl]]
end
