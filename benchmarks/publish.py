"""Regenerate the documentation's benchmark tables and charts from a file of results."""

import argparse
from pathlib import Path

from benchmarks import charts
from benchmarks.report import IMAGES, PAGES, render
from benchmarks.results import PUBLISHED, ROOT, Results


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.publish", description=__doc__)
    parser.add_argument("--input", type=Path, default=PUBLISHED, help="JSON file with the results")
    parser.add_argument("--root", type=Path, default=ROOT, help="Directory to write the pages to")
    options = parser.parse_args()
    if not options.input.is_file():
        parser.error(f"no such file: {options.input}; run `make bench` to create it")
    results = Results.load(options.input)
    for page in PAGES:
        text = render(page, results)
        (options.root / page).parent.mkdir(parents=True, exist_ok=True)
        (options.root / page).write_text(text)
    charts.draw_all(results, options.root / IMAGES)


if __name__ == "__main__":
    main()
