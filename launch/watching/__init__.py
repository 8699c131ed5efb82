"""Shows a run from another process, without its model: status, ledger, plots and dashboards."""
