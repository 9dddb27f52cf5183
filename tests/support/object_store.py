"""A real object store on this machine: SeaweedFS with its S3 server."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from obstore.exceptions import BaseError
from obstore.store import S3Store
from support.homes import free_ports, wait_for
from support.poor_machine import unavailable

BUCKET = "films"
KEY = {"AWS_ACCESS_KEY_ID": "collective", "AWS_SECRET_ACCESS_KEY": "for tests alone"}
VOLUMES = 16


class SeaweedFS:
    """One server on loopback with one bucket."""

    def __init__(self, folder: Path, size_megabytes: int = 1024) -> None:
        """With room for so much."""
        self._folder, self._size_megabytes = folder, size_megabytes
        self._s3, *self._ports = free_ports(8)
        self._process: subprocess.Popen[bytes] | None = None
        self.environment = {**KEY, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self._s3}"}

    def start(self) -> None:
        """Return when it answers."""
        program = shutil.which("weed") or Path(sys.prefix, "seaweedfs", "bin", "weed")  # where bin/test installs it
        if not Path(program).exists():
            unavailable("SeaweedFS is missing: put `weed` in PATH, or `micromamba` for bin/test --long to fetch it")
        usage = subprocess.run([program, "server", "-h"], capture_output=True, text=True, check=False).stderr
        (self._folder / "data").mkdir(parents=True, exist_ok=True)
        keys = {"accessKey": KEY["AWS_ACCESS_KEY_ID"], "secretKey": KEY["AWS_SECRET_ACCESS_KEY"]}
        home = {"name": "home", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
        (self._folder / "s3.json").write_text(json.dumps({"identities": [home]}))
        names = ("master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc")
        ports = [f"-{name}={port}" for name, port in zip((*names, "s3.port.grpc"), self._ports, strict=True)]
        command = [
            str(program),
            "server",
            f"-dir={self._folder / 'data'}",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-s3",
            f"-s3.port={self._s3}",
            f"-s3.config={self._folder / 's3.json'}",
            f"-master.volumeSizeLimitMB={self._size_megabytes // VOLUMES}",
            f"-volume.max={VOLUMES}",
            "-master.telemetry=false",
            # these would take ports that another such server has
            *(f"{option}=0" for option in ("-s3.port.iceberg", "-s3.port.lance") if option in usage),
            *ports,
        ]
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, env={"PATH": os.environ["PATH"]})
        wait_for(self._stores, f"SeaweedFS to store something (see {self._folder / 'log'})")

    def _stores(self) -> bool:
        """Making the bucket by that."""
        config = {"endpoint": self.environment["AWS_ENDPOINT_URL"], "access_key_id": KEY["AWS_ACCESS_KEY_ID"]}
        objects = S3Store(
            BUCKET,
            config={**config, "secret_access_key": KEY["AWS_SECRET_ACCESS_KEY"]},
            client_options={"allow_http": True},
            retry_config={"max_retries": 0},
        )
        try:
            objects.put("ready", b"", use_multipart=False)
        except BaseError, OSError:
            return False
        return True

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait(20)
            self._process = None
