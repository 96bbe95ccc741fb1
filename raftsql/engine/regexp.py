"""Matches regular expressions in time that grows with the length of the text.

`search` answers whether a pattern occurs in a text, and needs no groups. So the pattern becomes an
automaton whose states are built as the text asks for them, and nothing is ever tried twice. Syntax
and meaning are those of Python's `re`, with `[[:alpha:]]` and the word boundaries of PostgreSQL.
What no such automaton can do (references to groups, lookaround) is an error.

Letters, digits and spaces are those of Unicode 3.2, a table that is the same in every Python.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple
from unicodedata import ucd_3_2_0

NODES_MAX: Final = 5_000
"""Parts of a pattern, with repeated ones written out: `[a-z]{1,64}` has 127."""

DEPTH_MAX: Final = 50
"""Parentheses within each other; the parser calls itself for each."""

WORK_MAX: Final = 20_000_000
"""Length of the text times parts of the pattern: some seconds at worst."""

KEPT_MAX: Final = 30_000
"""Numbers kept in the states of one pattern: about a megabyte. Then they are dropped."""

STATE_KEEPS: Final = 30
"""The size of a state without its nodes, in numbers."""

PART_STEPS: Final = 100
"""The cost of parsing a part of the pattern, or of testing whether a character is in a set, in
steps of SQLite's machine."""

MISS_STEPS: Final = 50
"""The cost of a new transition, plus 8 for each part that it passes."""

END: Final = ""
"""Stands for the end of the text among its characters."""

LAST_LINE_END: Final = "\n\n"
"""Stands for a newline that ends the text: `$` matches before it."""


class PatternError(ValueError):
    """The pattern is malformed, or needs what can't be matched in bounded time."""


def is_word(character: str) -> bool:
    """Return whether it is a letter, a digit or an underscore."""
    if character.isascii():
        return character.isalnum() or character == "_"
    return ucd_3_2_0.category(character)[0] in "LN"


def is_digit(character: str) -> bool:
    return ucd_3_2_0.category(character) == "Nd"


def is_space(character: str) -> bool:
    return character in "\t\n\v\f\r\x1c\x1d\x1e\x1f\x85" or ucd_3_2_0.category(character)[0] == "Z"


def _ascii(test: Callable[[str], bool]) -> Callable[[str], bool]:
    return lambda character: character.isascii() and test(character)


_CLASSES: Final[dict[str, Callable[[str], bool]]] = {"w": is_word, "d": is_digit, "s": is_space}

_NAMED_CLASSES: Final[dict[str, Callable[[str], bool]]] = {
    "alnum": lambda character: is_word(character) and character != "_",
    "alpha": lambda character: ucd_3_2_0.category(character)[0] == "L",
    "blank": lambda character: character in " \t",
    "cntrl": lambda character: ucd_3_2_0.category(character) == "Cc",
    "digit": is_digit,
    "lower": lambda character: ucd_3_2_0.category(character) == "Ll",
    "punct": lambda character: ucd_3_2_0.category(character)[0] in "PS",
    "space": is_space,
    "upper": lambda character: ucd_3_2_0.category(character) == "Lu",
    "word": is_word,
    "xdigit": _ascii(lambda character: character in "0123456789abcdefABCDEF"),
}
"""PostgreSQL's `[[:name:]]`."""

_ESCAPES: Final = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}


class _CharacterClass(NamedTuple):
    """Characters between bounds or of a class, or all others."""

    ranges: tuple[tuple[str, str], ...] = ()
    tests: tuple[Callable[[str], bool], ...] = ()
    excluded: bool = False
    any_case: bool = False

    def __contains__(self, character: object) -> bool:
        assert isinstance(character, str)
        forms = _forms(character) if self.any_case else {character}
        found = any(low <= form <= high for form in forms for low, high in self.ranges) or any(
            test(form) for form in forms for test in self.tests
        )
        return found is not self.excluded


def _forms(character: str) -> set[str]:
    """Return the small and capital forms of a character, as far as Unicode 3.2 has them."""
    forms = {character}
    for form in (character.lower(), character.upper(), character.upper().lower()):
        if len(form) == 1 and ucd_3_2_0.category(form) != "Cn":
            forms.add(form)
    return forms if ucd_3_2_0.category(character) != "Cn" else {character}


_Characters = frozenset[str] | _CharacterClass

_Assertion = Callable[[str, str], bool]
"""A condition on the characters before and after a place."""

_ANY: Final = _CharacterClass((("\0", "\U0010ffff"),))

_NO_LINE_END: Final = _CharacterClass((("\n", "\n"),), excluded=True)


# The syntax tree of a pattern.


class _Sequence(NamedTuple):
    parts: tuple[_Tree, ...]


class _Choice(NamedTuple):
    parts: tuple[_Tree, ...]


class _Repeat(NamedTuple):
    part: _Tree
    least: int
    most: int | None


_Tree = _Characters | _Assertion | _Sequence | _Choice | _Repeat


def _in_word(symbol: str) -> bool:
    return symbol != END and is_word(symbol[0])


def _at_start(before: str, _: str) -> bool:
    return before == END


_ASSERTIONS: Final[dict[str, _Assertion]] = {
    "A": _at_start,
    "Z": lambda _, after: after == END,
    "b": lambda before, after: _in_word(before) != _in_word(after),
    "B": lambda before, after: _in_word(before) == _in_word(after),
    "m": lambda before, after: _in_word(after) and not _in_word(before),
    "M": lambda before, after: _in_word(before) and not _in_word(after),
    "y": lambda before, after: _in_word(before) != _in_word(after),
}

_ANCHORS: Final[dict[str, _Assertion]] = {
    "^": _at_start,
    "$": lambda _, after: after in (END, LAST_LINE_END),
    "^m": lambda before, _: before in (END, "\n"),
    "$m": lambda _, after: after in (END, "\n", LAST_LINE_END),
}

_FLAGS: Final = re.compile(r"\(\?([aimsux]*)(?:-([imsx]+))?([:)])")

_COUNTS: Final = re.compile(r"\{(\d*)(?:(,)(\d*))?\}", re.ASCII)

_CODES: Final = re.compile(r"x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})")


class _Parser:
    """Reads a pattern from left to right."""

    def __init__(self, pattern: str) -> None:
        self.pattern = pattern
        self.place = 0
        self.flags = frozenset[str]()
        self.depth = 0

    def tree(self) -> _Tree:
        found = self._choice()
        if self.place < len(self.pattern):
            raise self._error("a parenthesis is closed that was not opened")
        return found

    def _error(self, what: str) -> PatternError:
        return PatternError(f"{what}, at character {self.place + 1} of the pattern")

    def _next(self) -> str:
        return self.pattern[self.place : self.place + 1]

    def _take(self, text: str) -> bool:
        if not self.pattern.startswith(text, self.place):
            return False
        self.place += len(text)
        return True

    def _choice(self) -> _Tree:
        parts = [self._sequence()]
        while self._take("|"):
            parts.append(self._sequence())
        return parts[0] if len(parts) == 1 else _Choice(tuple(parts))

    def _sequence(self) -> _Tree:
        parts: list[_Tree] = []
        while self._next() not in ("", "|", ")"):
            if "x" in self.flags and self._skip_blank():
                continue
            part = self._atom()
            if part is not None:
                parts.append(self._repeated(part))
        return _Sequence(tuple(parts))

    def _skip_blank(self) -> bool:
        if self._next() == "#":
            end = self.pattern.find("\n", self.place)
            self.place = len(self.pattern) if end < 0 else end + 1
            return True
        if self._next() in " \t\n\r\f\v":
            self.place += 1
            return True
        return False

    def _repeated(self, part: _Tree) -> _Tree:
        counts = self._counts()
        if counts is None:
            return part
        if self._next() == "+":
            raise self._error("possessive repetition is not supported")
        self._take("?")  # Lazy or not, the same texts match.
        if self._counts() is not None:
            raise self._error("a repetition is repeated")
        least, most = counts
        if most is not None and most < least:
            raise self._error("the least number of repetitions is above the most")
        return _Repeat(part, least, most)

    def _counts(self) -> tuple[int, int | None] | None:
        for sign, counts in (("*", (0, None)), ("+", (1, None)), ("?", (0, 1))):
            if self._take(sign):
                return counts
        found = _COUNTS.match(self.pattern, self.place)
        if found is None or found[0] == "{}":
            return None
        if max(len(found[1]), len(found[3] or "")) > 4:
            raise self._error("it repeats too often")
        self.place = found.end()
        least = int(found[1] or 0)
        if found[2] is None:
            return least, least
        return least, int(found[3]) if found[3] else None

    def _atom(self) -> _Tree | None:
        """Return the next part, or None for one that only sets flags."""
        character = self._next()
        if character in ("*", "+", "?"):
            raise self._error("there is nothing to repeat")
        self.place += 1
        match character:
            case "(":
                self.depth += 1
                if self.depth > DEPTH_MAX:
                    raise self._error(f"more than {DEPTH_MAX} parentheses stand within each other")
                group = self._group()
                self.depth -= 1
                return group
            case "[":
                return self._characters()
            case "\\":
                return self._escape()
            case ".":
                return _ANY if "s" in self.flags else _NO_LINE_END
            case "^" | "$":
                return _ANCHORS[character + "m" * ("m" in self.flags)]
        return self._literal(character)

    def _literal(self, character: str) -> _Tree:
        return frozenset(_forms(character) if "i" in self.flags else character)

    def _group(self) -> _Tree | None:
        outside = self.flags
        flags = _FLAGS.match(self.pattern, self.place - 1)
        if flags is not None:
            self.place = flags.end()
            self.flags = (outside | set(flags[1])) - set(flags[2] or "")
            if flags[3] == ")":
                return None
        elif self._take("?#"):
            end = self.pattern.find(")", self.place)
            if end < 0:
                raise self._error("a parenthesis is not closed")
            self.place = end + 1
            return None
        elif self._take("?P<"):
            end = self.pattern.find(">", self.place)
            name = self.pattern[self.place : max(end, self.place)]
            if not (name.isascii() and name.isidentifier()):
                raise self._error("the name of a group is malformed")
            self.place = end + 1
        elif self._next() == "?":
            raise self._error("lookaround, conditions and references are not supported")
        found = self._choice()
        if not self._take(")"):
            raise self._error("a parenthesis is not closed")
        self.flags = outside
        return found

    def _escape(self) -> _Tree:
        character = self._next()
        if character in _ASSERTIONS:
            self.place += 1
            return _ASSERTIONS[character]
        if character and character in "123456789":
            raise self._error("references to groups are not supported")
        found = self._escaped()
        return self._literal(found) if isinstance(found, str) else found

    def _escaped(self) -> str | _CharacterClass:
        """Return the character or the class that stands behind a backslash."""
        character = self._next()
        self.place += 1
        if character.lower() in _CLASSES and character:
            test = _CLASSES[character.lower()]
            return _CharacterClass(
                (), (_ascii(test) if "a" in self.flags else test,), character.isupper()
            )
        if character in _ESCAPES:
            return _ESCAPES[character]
        if character == "0":
            return "\0"
        code = _CODES.match(self.pattern, self.place - 1)
        if code is not None and int(code[code.lastindex or 0], 16) <= 0x10FFFF:
            self.place = code.end()
            return chr(int(code[code.lastindex or 0], 16))
        if not character or (character.isascii() and character.isalnum()):
            self.place -= 1
            raise self._error("no such escape")
        return character

    def _characters(self) -> _Characters:
        excluded = self._take("^")
        ranges: list[tuple[str, str]] = []
        tests: list[Callable[[str], bool]] = []
        is_first = True
        while is_first or not self._take("]"):
            is_first = False
            low = self._member()
            if isinstance(low, _CharacterClass):
                tests.append(low.__contains__)
                continue
            high: str | _CharacterClass = low
            if self._next() == "-" and self.pattern[self.place + 1 : self.place + 2] != "]":
                self.place += 1
                high = self._member()
            if isinstance(high, _CharacterClass) or high < low:
                raise self._error("a range of characters has no order")
            ranges.append((low, high))
        return _CharacterClass(tuple(ranges), tuple(tests), excluded, "i" in self.flags)

    def _member(self) -> str | _CharacterClass:
        character = self._next()
        if not character:
            raise self._error("a bracket is not closed")
        if self._take("[:"):
            end = self.pattern.find(":]", self.place)
            test = _NAMED_CLASSES.get(self.pattern[self.place : end]) if end >= 0 else None
            if test is None:
                raise self._error("no such class of characters")
            self.place = end + 2
            return _CharacterClass((), (test,))
        self.place += 1
        return self._escaped() if character == "\\" else character


class _Node(NamedTuple):
    """Characters that lead to another node, a condition, or a fork."""

    characters: int | None
    """Their place among the sets of the pattern."""
    holds: _Assertion | None
    following: tuple[int, ...]


_MATCH: Final = 0
"""The node that is reached when the pattern was found."""


class _Decided(Exception):
    """The rest of the text can't change the result."""


class _State(dict[str, "_State"]):
    """Nodes from which the rest of the text is read, and the states that characters lead to."""

    __slots__ = ("before", "nodes", "pattern")

    def __init__(self, pattern: Pattern | None, nodes: tuple[int, ...], before: str) -> None:
        self.pattern = pattern
        self.nodes = nodes
        self.before = before

    def __missing__(self, symbol: str) -> _State:
        if self.pattern is None:
            raise _Decided
        following = self[symbol] = self.pattern.step(self, symbol)
        return following


_FOUND: Final = _State(None, (), END)

_NOT_FOUND: Final = _State(None, (), END)


class Pattern:
    """A compiled pattern. It reports its work in steps to `spend`, which may raise to end it."""

    def __init__(self, pattern: str, spend: Callable[[int], None]) -> None:
        self._spend = spend
        self._made = 0
        self._nodes = [_Node(None, None, ())]
        self._sets: dict[_Characters, int] = {}
        spend(len(pattern) * PART_STEPS)
        tree = _Parser(pattern).tree()
        self._entry = self._make(tree, _MATCH)
        spend(self._made * PART_STEPS)
        self._is_anchored = _is_anchored(tree)
        self._has_assertions = any(node.holds is not None for node in self._nodes)
        self._begin()

    def _begin(self) -> None:
        self._kept = 0
        self._members: dict[str, tuple[bool, ...]] = {}
        """For each character, whether it is in each of the sets."""
        self._states: dict[tuple[tuple[int, ...], str], _State] = {}
        self._start = self._state({self._entry}, END)

    def _make(self, tree: _Tree, following: int) -> int:
        """Add the nodes of a part that `following` comes after, and return its first one."""
        self._made += 1
        if self._made > NODES_MAX:
            raise PatternError(
                f"the pattern has more than {NODES_MAX} parts, repeated ones counted"
            )
        match tree:
            case frozenset() | _CharacterClass():
                place = self._sets.setdefault(tree, len(self._sets))
                return self._add(_Node(place, None, (following,)))
            case _Sequence(parts):
                for part in reversed(parts):
                    following = self._make(part, following)
                return following
            case _Choice(parts):
                firsts = tuple([self._make(part, following) for part in parts])
                return self._add(_Node(None, None, firsts))
            case _Repeat(part, least, most):
                return self._make_repeated(part, least, most, following)
            case holds:
                return self._add(_Node(None, holds, (following,)))

    def _make_repeated(self, part: _Tree, least: int, most: int | None, following: int) -> int:
        entry = following
        if most is None:
            entry = self._add(_Node(None, None, ()))  # A loop, whose way back is not known yet.
            first = self._make(part, entry)
            self._nodes[entry] = _Node(None, None, (first, following))
            if least:
                entry, least = first, least - 1
        else:
            for _ in range(most - least):
                entry = self._add(_Node(None, None, (self._make(part, entry), following)))
        for _ in range(least):
            entry = self._make(part, entry)
        return entry

    def _add(self, node: _Node) -> int:
        self._nodes.append(node)
        return len(self._nodes) - 1

    def search(self, text: str) -> bool:
        """Return whether the pattern occurs in the text."""
        if len(text) * len(self._nodes) > WORK_MAX:
            raise PatternError(
                f"a text of {len(text)} characters is too long for a pattern of"
                f" {len(self._nodes)} parts"
            )
        self._spend(2 * len(text))
        state = self._start
        ends_line = text.endswith("\n")
        with suppress(_Decided):
            for character in text[:-1] if ends_line else text:
                state = state[character]
            if ends_line:
                state = state[LAST_LINE_END]
            state = state[END]
        return state is _FOUND

    def step(self, state: _State, symbol: str) -> _State:
        """Return the state that a character leads to."""
        character, before = symbol[:1], state.before
        waiting, seen, reached = list(state.nodes), set(state.nodes), set[int]()
        found = False
        nodes, is_in = self._nodes, self._sets_of(character)
        while waiting:
            number = waiting.pop()
            if number == _MATCH:
                found = True
                break
            characters, holds, following = nodes[number]
            if characters is not None:
                if is_in[characters]:
                    reached.add(following[0])
            elif holds is None or holds(before, symbol):
                for each in following:
                    if each not in seen:
                        seen.add(each)
                        waiting.append(each)
        self._spend(MISS_STEPS + 8 * len(seen))
        if found:
            return _FOUND
        if not self._is_anchored:
            reached.add(self._entry)
        return self._state(reached, character) if reached else _NOT_FOUND

    def _sets_of(self, character: str) -> tuple[bool, ...]:
        found = self._members.get(character)
        if found is None:
            self._spend(PART_STEPS * len(self._sets))
            found = tuple([character != END and character in each for each in self._sets])
            self._members[character] = found
            self._kept += len(found)
        return found

    def _state(self, nodes: set[int], before: str) -> _State:
        # Two letters before a place are alike to every condition.
        if not self._has_assertions:
            before = END
        elif before not in (END, "\n"):
            before = "w" if is_word(before) else "-"
        if self._kept > KEPT_MAX:
            self._begin()
        key = (tuple(sorted(nodes)), before)
        state = self._states.get(key)
        if state is None:
            state = self._states[key] = _State(self, *key)
            self._kept += STATE_KEEPS + len(nodes)
        self._kept += 1
        return state


def _is_anchored(tree: _Tree) -> bool:
    """Return whether a match can only begin where the text does."""
    match tree:
        case _Sequence(parts):
            return bool(parts) and _is_anchored(parts[0])
        case _Choice(parts):
            return all(map(_is_anchored, parts))
    return tree is _at_start
