"""A cluster of `faulty_node` processes."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import PROGRAM


class SwitchedCluster(AdminCluster):
    """A cluster whose nodes have faults that a test can switch on."""

    program = (*PROGRAM[:2], "tests.operations.faulty_node")

    @contextmanager
    def fault(self, number: int, name: str) -> Iterator[None]:
        """Switch on one of the faults that `faulty_node` lists, for the duration of the block."""
        switch = self.data(number).with_suffix(f".{name}")
        switch.touch()
        yield
        switch.unlink()
