"""A real MLflow server for the tests, and the settings that keep the trackers from contacting anything else."""

import json
import sys
import urllib.parse
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

NOWHERE = "http://127.0.0.1:1"
NO_TELEMETRY = {
    "DO_NOT_TRACK": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_MODEL_CATALOG_URI": "",
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_BASE_URL": NOWHERE,
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    "WANDB_X_STATS_COREWEAVE_METADATA_BASE_URL": NOWHERE,
}


def build_mlflow_command(folder: Path, host: str, port: int) -> list[str]:
    """Return the command of a server with one worker and no job runner, which keeps its data in `folder`."""
    variables = NO_TELEMETRY | {"MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"}
    return [
        *("env", *(f"{name}={value}" for name, value in variables.items())),
        *(sys.executable, "-m", "mlflow", "server", f"--host={host}", f"--port={port}", "--workers=1"),
        *(f"--backend-store-uri=sqlite:///{folder}/mlflow.db", f"--artifacts-destination={folder}/artifacts"),
    ]


@dataclass(frozen=True)
class MlflowApi:
    """Reads a server through its REST API, which spares the tests the import of the client."""

    uri: str

    def is_ready(self) -> bool:
        try:
            return self._request("/health") == b"OK"
        except OSError:
            return False

    def list_runs(self, experiment: str) -> list[dict[str, Any]]:
        """Return an experiment's runs, each with its `info` and with `params`, `tags` and `metrics` as dicts."""
        found = self.call("experiments/search", {"filter": f"name = '{experiment}'", "max_results": 1})
        ids = [each["experiment_id"] for each in found.get("experiments", ())]
        runs = self.call("runs/search", {"experiment_ids": ids}).get("runs", ()) if ids else ()
        return [
            run["info"]
            | {
                part: {each["key"]: each["value"] for each in run["data"].get(part, ())}
                for part in ("params", "tags", "metrics")
            }
            for run in runs
        ]

    def read_curve(self, run: dict[str, Any], key: str) -> list[tuple[int, float]]:
        """Return the steps and values of a metric, in order."""
        query = urllib.parse.urlencode({"run_id": run["run_id"], "metric_key": key, "max_results": 10_000})
        points = self.call(f"metrics/get-history?{query}").get("metrics", ())
        return sorted((point["step"], point["value"]) for point in points)

    def read_artifact(self, run: dict[str, Any], path: str) -> bytes:
        return self._request("/get-artifact?" + urllib.parse.urlencode({"run_id": run["run_id"], "path": path}))

    def call(self, route: str, body: dict[str, Any] | None = None) -> Any:
        return json.loads(self._request(f"/api/2.0/mlflow/{route}", body))

    def _request(self, path: str, body: dict[str, Any] | None = None) -> bytes:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.uri + path, data, {"Content-Type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return response.read()
