"""Tests of the bars, labels and axis of a timeline."""

import re

from tests.faults.drawing import LEFT, RIGHT, WIDTH, Rows, legend, table


def labels(svg: str) -> list[tuple[str, str]]:
    return re.findall(r'<text class="(\w+)"[^>]*>([^<]*)</text>', svg)


def test_label_is_inside_bar_beside_it_or_omitted() -> None:
    rows = Rows(0.0, 100.0)
    rows.row("links")
    rows.bar(0.0, 50.0, "red", "tooltip", label="isolate")
    rows.bar(60.0, 61.0, "red", "tooltip", label="split", free_until=90.0)
    rows.bar(90.0, 91.0, "red", "tooltip", label="bridged", free_until=92.0)
    texts = labels(rows.svg())
    assert ("label", "isolate") in texts
    assert ("row", "split") in texts
    assert not [label for label in texts if label[1] == "bridged"]


def test_clamps_times_to_axis() -> None:
    rows = Rows(10.0, 20.0)
    assert rows.at(10.0) == LEFT
    assert rows.at(20.0) == rows.at(99.0) == WIDTH - RIGHT
    assert ("tick", "15 s") in labels(rows.svg())


def test_higher_counts_are_darker() -> None:
    rows = Rows(0.0, 4.0)
    rows.row("sets")
    rows.columns([1, 0, 4, 2], "blue", "done")
    bars = re.findall(r'fill-opacity="([\d.]+)"><title>([^<]*)<', rows.svg())
    assert [text for _, text in bars] == [
        "0.0 to 1.0 s: 1 done",
        "2.0 to 3.0 s: 4 done",
        "3.0 to 4.0 s: 2 done",
    ]
    assert [float(fill) for fill, _ in bars] == [0.36, 1.0, 0.57]


def test_escapes_html() -> None:
    assert "&lt;1&gt;" in table(("<1>",), [("a",)])
    assert "&lt;b&gt;" in legend([("<b>", "red")])
