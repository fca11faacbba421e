"""Writes the file of metrics that the textfile collector of Prometheus's node exporter reads."""

from pathlib import Path

from hamail.system.disk import RealDisk, write_atomically


def write_metrics(file: Path, text: str) -> None:
    """Replace the file in one step, so that the collector never reads half of it. Raises OSError."""
    write_atomically(RealDisk(), file, text.encode(), mode=0o644, durable=False)
