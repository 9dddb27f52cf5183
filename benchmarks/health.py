"""What the health report reads of a home with many files: at its first question, and after changes.

    python benchmarks/health.py [--files 1000000] [--folder DIR]

One process and no network: the catalogue of an owner with so many files. Told: CPU seconds for counting files and their
copies, at first and after so many new files.
"""

import argparse
import json
import os
import tempfile
import time
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from many_files import copy_of_home, opened
from support.catalogs import put_versions

from collective.catalog import Catalog

REMOVED = 10_000  # as in deletion.py, so that both can use the same home


def measure(catalog: Catalog) -> dict[str, float]:
    store_id = next(store for store in catalog.reader.datastores() if store.path == b"/media").feed_id
    told: dict[str, float] = {}

    def count(name: str) -> None:
        began = time.process_time()
        catalog.file_counts.of(store_id)
        told[f"{name}_cpu_seconds"] = round(time.process_time() - began, 3)

    count("first")
    for files in (1, 10, 100, 1000):
        put_versions(catalog, store_id, files, [catalog.own_domain])
        count(f"after_{files}")
    return told


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=1_000_000)
    parser.add_argument("--folder", type=Path, default=None, help="keep the home with its files here for the next run")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.folder) as folder:
        home = copy_of_home(arguments.folder or Path(folder), arguments.files, REMOVED, Path(folder))
        with opened(home) as catalog:
            print(json.dumps({"files": arguments.files, "cores": os.cpu_count(), **measure(catalog)}))


if __name__ == "__main__":
    main()
