"""A strict serializability checker for list-append transactions, modeled on Jepsen's Elle.

Every value is appended once, so each list that a client reads reveals the order of the transactions
that appended to it. From these orders, the checker builds Adya's dependency graph, with write-write
(ww), write-read (wr) and read-write (rw) edges. The checker also adds a real-time edge wherever one
transaction ended before another began. Every cycle is a violation, and the edge types in the cycle
determine the name of the anomaly.

Anomalies that are not cycles are checked separately: aborted reads, intermediate reads,
incompatible orders, duplicate values and lost appends.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.history import Operation, Violation

Key = Any
Element = tuple[Key, Any]
Edges = dict[int, str]
"""The outgoing edges of a transaction, as a map from the target's index to the edge type."""


def steps(operation: Operation) -> list[tuple[str, Key, Any]]:
    """Return a transaction's steps as ("append", key, value) or ("read", key, list)."""
    if not operation.done:
        return [step for step in operation.argument if step[0] == "append"]
    return [
        (name, key, tuple(seen) if name == "read" else value)
        for (name, key, value), seen in zip(operation.argument, operation.result, strict=True)
    ]


@dataclass(slots=True)
class Analysis:
    """The information extracted from a history, and the violations found so far."""

    operations: list[Operation]
    writers: dict[Element, int] = field(default_factory=dict)
    """The index in `operations` of the transaction that appended each (key, value)."""
    orders: dict[Key, tuple[Any, ...]] = field(default_factory=dict)
    """The longest list that was read for each key."""
    violations: list[Violation] = field(default_factory=list)

    def report(self, message: str, *witness: Operation) -> None:
        self.violations.append(Violation(message, list(witness)))


def violations(operations: Iterable[Operation], *, strict: bool = True) -> list[Violation]:
    """Return the anomalies in a history. Without `strict`, omit the real-time edges."""
    analysis = Analysis(list(operations))
    _index_writers(analysis)
    reads = list(_reads(analysis))
    for index, key, seen in reads:
        _check_read(analysis, index, key, seen)
        if len(seen) > len(analysis.orders.get(key, ())):
            analysis.orders[key] = seen
    for index, key, seen in reads:
        order = analysis.orders.get(key, ())
        if order[: len(seen)] != seen:
            longest = next(r for r, k, s in reads if k == key and s == order)
            analysis.report(
                f"incompatible orders of list {key!r}: {seen} and {order}",
                analysis.operations[index],
                analysis.operations[longest],
            )
    _check_lost_appends(analysis, reads)
    if not analysis.violations:
        analysis.violations += _cycles(analysis, reads, strict=strict)
    return analysis.violations


def _index_writers(analysis: Analysis) -> None:
    for index, operation in enumerate(analysis.operations):
        for name, key, value in operation.argument:
            if name == "append":
                assert (key, value) not in analysis.writers, "a value must be appended only once"
                analysis.writers[key, value] = index


def _reads(analysis: Analysis) -> Iterator[tuple[int, Key, tuple[Any, ...]]]:
    """Yield (transaction index, key, list) for each read.

    Values that the reading transaction appended itself are removed from the list.
    """
    for index, operation in enumerate(analysis.operations):
        own: dict[Key, list[Any]] = {}
        for name, key, value in steps(operation):
            own_appends = own.setdefault(key, [])
            if name == "append":
                own_appends.append(value)
                continue
            seen = value
            if own_appends:
                if list(seen[-len(own_appends) :]) != own_appends:
                    analysis.report(
                        f"own appends {own_appends} are not at the end of {seen}", operation
                    )
                    continue
                seen = seen[: -len(own_appends)]
            yield index, key, seen


def _check_read(analysis: Analysis, index: int, key: Key, seen: tuple[Any, ...]) -> None:
    """Check one read for duplicate, unknown, aborted and intermediate values."""
    reader = analysis.operations[index]
    for value, count in Counter(seen).items():
        if count > 1:
            analysis.report(f"{value!r} appears {count} times in list {key!r}", reader)
        writer = analysis.writers.get((key, value))
        if writer is None:
            analysis.report(f"{value!r} in list {key!r} was never appended", reader)
        elif analysis.operations[writer].status is CommitStatus.NEVER:
            analysis.report(f"aborted read (G1a): {value!r}", analysis.operations[writer], reader)
    if seen:
        _check_intermediate_read(analysis, index, key, seen[-1])


def _check_intermediate_read(analysis: Analysis, index: int, key: Key, last: Any) -> None:
    writer = analysis.writers.get((key, last))
    if writer is None or writer == index:
        return
    appended = [
        value
        for name, k, value in analysis.operations[writer].argument
        if (name, k) == ("append", key)
    ]
    if appended[-1] != last:
        analysis.report(
            f"intermediate read (G1b): {last!r} of {appended}",
            analysis.operations[writer],
            analysis.operations[index],
        )


def _check_lost_appends(analysis: Analysis, reads: list[tuple[int, Key, tuple[Any, ...]]]) -> None:
    """Report each acknowledged append that no read observed, although its key was read
    afterward.
    """
    latest: dict[Key, tuple[float, int]] = {}
    for index, key, _ in reads:
        latest[key] = max(latest.get(key, (0.0, index)), (analysis.operations[index].start, index))
    for (key, value), writer in analysis.writers.items():
        op = analysis.operations[writer]
        if not op.done or value in analysis.orders.get(key, ()) or key not in latest:
            continue
        start, reader = latest[key]
        if op.end < start:
            message = f"lost append: {value!r} in list {key!r}"
            analysis.report(message, op, analysis.operations[reader])


def _cycles(
    analysis: Analysis, reads: list[tuple[int, Key, tuple[Any, ...]]], *, strict: bool
) -> list[Violation]:
    edges = _edges(analysis, reads)
    graph = {index: set(targets) for index, targets in edges.items()}
    if strict:
        _add_realtime_edges(analysis, graph)
    violations = []
    for component in strong_components(graph):
        members = {index for index in component if index >= 0}
        if len(members) > 1:
            violations.append(_describe_cycle(analysis, edges, members, strict=strict))
    return violations


def _edges(analysis: Analysis, reads: list[tuple[int, Key, tuple[Any, ...]]]) -> dict[int, Edges]:
    edges: dict[int, Edges] = {index: {} for index in range(len(analysis.operations))}

    def add(source: int | None, target: int | None, kind: str) -> None:
        if source is not None and target is not None and source != target:
            edges[source].setdefault(target, kind)

    for key, order in analysis.orders.items():
        writers = [analysis.writers.get((key, value)) for value in order]
        for before, after in pairwise(writers):
            add(before, after, "ww")
    for index, key, seen in reads:
        order = analysis.orders.get(key, ())
        if seen:
            add(analysis.writers.get((key, seen[-1])), index, "wr")
        if len(seen) < len(order):
            add(index, analysis.writers.get((key, order[len(seen)])), "rw")
    return edges


def _add_realtime_edges(analysis: Analysis, graph: dict[int, set[int]]) -> None:
    """Add edges from each transaction to all transactions that began after it ended.

    Direct edges would need quadratic space. The edges therefore go through a chain of auxiliary
    graph nodes, one for each end time. Auxiliary nodes have negative numbers.
    """
    ends = sorted((op.end, index) for index, op in enumerate(analysis.operations) if op.done)
    for time_node, (_, index) in enumerate(ends, 1):
        graph[-time_node] = {-time_node - 1} if time_node < len(ends) else set()
        graph[index].add(-time_node)
    starts = sorted((op.start, index) for index, op in enumerate(analysis.operations))
    time_node = 0
    for start, index in starts:
        while time_node < len(ends) and ends[time_node][0] < start:
            time_node += 1
        if time_node:
            graph[-time_node].add(index)


def strong_components(graph: dict[int, set[int]]) -> list[list[int]]:
    """Return the strongly connected components, using an iterative Tarjan's algorithm."""
    index: dict[int, int] = {}
    low: dict[int, int] = {}
    stack: list[int] = []
    on_stack: set[int] = set()
    components: list[list[int]] = []
    for root in graph:
        if root in index:
            continue
        work = [(root, iter(graph[root]))]
        index[root] = low[root] = len(index)
        stack.append(root)
        on_stack.add(root)
        while work:
            node, targets = work[-1]
            for target in targets:
                if target not in index:
                    index[target] = low[target] = len(index)
                    stack.append(target)
                    on_stack.add(target)
                    work.append((target, iter(graph[target])))
                    break
                if target in on_stack:
                    low[node] = min(low[node], index[target])
            else:
                work.pop()
                if work:
                    low[work[-1][0]] = min(low[work[-1][0]], low[node])
                if low[node] == index[node]:
                    component = []
                    while not component or component[-1] != node:
                        component.append(stack.pop())
                        on_stack.discard(component[-1])
                    components.append(component)
    return components


def _describe_cycle(
    analysis: Analysis, edges: dict[int, Edges], members: set[int], *, strict: bool
) -> Violation:
    """Return a violation that lists the shortest cycle in a component and names the anomaly."""
    shortest: list[tuple[int, str]] = []
    for start in members:
        cycle = _shortest_cycle(analysis, edges, members, start, strict=strict)
        if cycle and (not shortest or len(cycle) < len(shortest)):
            shortest = cycle
    kinds = [kind for _, kind in shortest]
    witness = [analysis.operations[index] for index, _ in shortest]
    return Violation(f"{_anomaly_name(kinds)}: a cycle of {', '.join(kinds)}", witness)


def _shortest_cycle(
    analysis: Analysis, edges: dict[int, Edges], members: set[int], start: int, *, strict: bool
) -> list[tuple[int, str]]:
    """Return the shortest cycle through `start`, as (transaction, outgoing edge type) pairs."""
    predecessors: dict[int, tuple[int, str]] = {}
    queue = deque([start])
    while queue:
        index = queue.popleft()
        for target, kind in _outgoing_edges(analysis, edges, members, index, strict=strict):
            if target in predecessors:
                continue
            predecessors[target] = (index, kind)
            if target == start:
                cycle = [predecessors[start]]
                while cycle[-1][0] != start:
                    cycle.append(predecessors[cycle[-1][0]])
                return cycle[::-1]
            queue.append(target)
    return []


def _outgoing_edges(
    analysis: Analysis, edges: dict[int, Edges], members: set[int], index: int, *, strict: bool
) -> Iterator[tuple[int, str]]:
    for target, kind in edges[index].items():
        if target in members:
            yield target, kind
    if strict and analysis.operations[index].done:
        end = analysis.operations[index].end
        for target in members:
            if analysis.operations[target].start > end:
                yield target, "time"


def _anomaly_name(kinds: list[str]) -> str:
    """Return Adya's name for a cycle with these edge types."""
    suffix = " in real time" if "time" in kinds else ""
    anti_dependencies = kinds.count("rw")
    if anti_dependencies == 0:
        return ("G1c" if "wr" in kinds else "G0") + suffix
    return ("G-single (a stale read)" if anti_dependencies == 1 else "G2 (write skew)") + suffix
