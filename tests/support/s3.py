"""A test's bucket on the server of the fixture `s3`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest


@dataclass(frozen=True)
class S3:
    """A server of the S3 protocol in this process, with one bucket per test.

    Attributes:
        address: of the server, `http://127.0.0.1:PORT`.
        bucket: name of the test's own bucket.
        client: of another maker than the one that is tested.
    """

    address: str
    bucket: str
    client: Any

    def uri(self, *names: str) -> str:
        return "/".join((f"s3://{self.bucket}", *names))

    def put(self, place: Path, *names: str) -> str:
        """Upload the files of a folder; returns its URI."""
        for path in sorted(path for path in place.rglob("*") if path.is_file()):
            self.write(path.read_bytes(), *names, path.relative_to(place).as_posix())
        return self.uri(*names)

    def write(self, content: bytes, *names: str) -> str:
        self.client.put_object(Bucket=self.bucket, Key="/".join(names), Body=content)
        return self.uri(*names)

    def names(self, prefix: str = "") -> list[str]:
        """Keys of the bucket that begin so, without the empty ones that stand for folders."""
        objects = self.client.list_objects_v2(Bucket=self.bucket, Prefix=prefix).get("Contents", [])
        return [entry["Key"] for entry in objects if not entry["Key"].endswith("/")]

    def read(self, *names: str) -> bytes:
        return bytes(self.client.get_object(Bucket=self.bucket, Key="/".join(names))["Body"].read())

    @staticmethod
    def stop(patch: pytest.MonkeyPatch) -> None:
        """Make the server unreachable for the rest of the test."""
        import s3fs

        patch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
        s3fs.S3FileSystem.clear_instance_cache()
