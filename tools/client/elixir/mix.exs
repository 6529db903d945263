defmodule BitNexus.MixProject do
  use Mix.Project

  def project do
    [
      app: :bitnexus,
      version: "0.12.0",
      description: "The earlier name of the Elixir client of BitNexus Ledger",
      elixir: "~> 1.17",
      # The client is a subdirectory, because a sparse Git dependency contains only this directory.
      deps: [{:bitnexus_ledger, path: "bitnexus_ledger"}]
    ]
  end

  # Programs that use :httpc may rely on this package to start :inets.
  def application, do: [extra_applications: [:inets]]
end
