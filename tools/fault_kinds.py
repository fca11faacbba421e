"""Draws one-line faults for random_faults.py from the functions in hamail/ and agents/."""

import ast
import random
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

PROBE = '__import__("hamail").reached(NUMBER)'
LOG_CALL = re.compile(r"(.*\.)?_?(log|note)(\.(debug|info|warning|error|critical|exception|log))?")
COMPARISONS = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt, ast.Eq: ast.NotEq}
COMPARISONS |= {ast.NotEq: ast.Eq, ast.In: ast.NotIn, ast.NotIn: ast.In, ast.Is: ast.IsNot, ast.IsNot: ast.Is}
OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}
RESULTS = {r".* \| None": "None", "bool": "not ({})", "int|float": "({}) + 1", "str": '""', r"list\[.*": "[]"}
RESULTS |= {r"tuple\[.*\.\.\.\]": "()", r"dict\[.*": "{{}}", r"(frozen)?set\[.*": "set()"}


@dataclass
class Fault:
    path: str
    line: int
    kind: str
    original: str
    faulty: str
    probed: str  # the same line, correct, but recording that it was reached
    verdict: str = ""
    reason: str = ""
    failure: str = ""
    tests: list[str] = field(default_factory=list)  # those that reach the line


def is_log(node: ast.AST) -> bool:
    call = node.value if isinstance(node, ast.Expr) else node
    return isinstance(call, ast.Call) and bool(LOG_CALL.fullmatch(ast.unparse(call.func)))


def nodes(parent: ast.AST, function: ast.AST | None = None) -> Iterator[tuple[ast.AST, ast.AST]]:
    """Everything inside a function, with that function, except messages, logging, assertions and annotations."""
    annotations = (getattr(parent, "annotation", None), getattr(parent, "returns", None))
    for node in ast.iter_child_nodes(parent):
        only_logs = isinstance(node, ast.If) and all(map(is_log, node.body + node.orelse))
        if node in annotations or only_logs or is_log(node) or isinstance(node, ast.JoinedStr | ast.Assert):
            continue
        if function:
            yield node, function
        yield from nodes(node, node if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else function)


def changed_expressions(node: ast.AST, function: ast.AST) -> Iterator[tuple[str, ast.expr, str]]:
    """The kind of fault, the expression, and its replacement."""
    match node:
        case ast.If(test=test) | ast.IfExp(test=test) | ast.comprehension(ifs=[test, *_]):
            yield "negated condition", test, f"not ({ast.unparse(test)})"
            yield "constant condition", test, f"({ast.unparse(test)}) and False"
            yield "constant condition", test, f"({ast.unparse(test)}) or True"
        case ast.Compare(left, [operator, *others], right):
            changed = ast.Compare(left, [COMPARISONS[type(operator)](), *others], right)
            yield "changed comparison", node, ast.unparse(changed)
        case ast.BoolOp(op, values):
            swapped = ast.BoolOp(ast.Or() if isinstance(op, ast.And) else ast.And(), values)
            yield "and/or swapped", node, ast.unparse(swapped)
        case ast.BinOp(left, ast.Sub(), right):
            yield "changed arithmetic", node, ast.unparse(ast.BinOp(left, ast.Add(), right))
        case ast.Call(ast.Name(name)) if name in OPPOSITES:
            yield "opposite function", node, OPPOSITES[name] + ast.unparse(node)[3:]
        case ast.keyword(value=ast.Constant(bool(flag)) as value):
            yield "flipped argument", value, str(not flag)
        case ast.Return(ast.expr() as value) if returns := getattr(function, "returns", None):
            result = next((new for old, new in RESULTS.items() if re.fullmatch(old, ast.unparse(returns))), "{}")
            if (new := result.format(ast.unparse(value))) != ast.unparse(value):
                yield "changed return value", value, new


def changed_statements(node: ast.AST) -> Iterator[tuple[str, str, str]]:
    """The kind of fault, a pattern for the beginning of the statement, and its replacement."""
    match node:
        case ast.Expr(ast.Call() | ast.Await()):
            yield "removed call", "", "False and "
        case ast.Assign([ast.Attribute() | ast.Subscript()]) | ast.AugAssign():
            yield "removed assignment", r".*? \S*= ", "_ = "
        case ast.Raise(ast.expr(), None):
            yield "removed raise", "raise ", "_ = "
        case ast.Raise(None) | ast.Continue() | ast.Break() | ast.Return(None):
            yield "removed jump", r"\w+", "pass"


def possible_faults(tree: Path, path: str) -> Iterator[Fault]:
    source = (tree / path).read_bytes()
    lines = source.split(b"\n")  # the columns of ast count bytes
    for node, function in nodes(ast.parse(source)):
        for kind, old, new in changed_expressions(node, function):
            if old.lineno == old.end_lineno:
                line, start, end = lines[old.lineno - 1], old.col_offset, old.end_col_offset
                head, text, tail = line[:start].decode(), line[start:end].decode(), line[end:].decode()
                probed = f"{head}({PROBE} or ({text})){tail}"
                yield Fault(path, old.lineno, kind, line.decode(), f"{head}({new}){tail}", probed)
        for kind, pattern, new in changed_statements(node):
            assert isinstance(node, ast.stmt)
            line = lines[node.lineno - 1]
            head, text = line[: node.col_offset].decode(), line[node.col_offset :].decode()
            if found := re.match(pattern, text):
                faulty = head + new + text[found.end() :]
                yield Fault(path, node.lineno, kind, line.decode(), faulty, f"{head}{PROBE}; {text}")


def draw(tree: Path, seed: int, count: int) -> list[Fault]:
    """Each package gets one fault, and the rest go by size. In a package, all lines that can take one are alike."""
    places: dict[Path, dict[tuple[str, int], list[Fault]]] = defaultdict(lambda: defaultdict(list))
    sizes: dict[Path, int] = defaultdict(int)
    for file in sorted([*tree.glob("hamail/**/*.py"), *filter(Path.is_file, tree.glob("agents/*"))]):
        sizes[file.parent] += file.read_bytes().count(b"\n")
        for fault in possible_faults(tree, str(file.relative_to(tree))):
            places[file.parent][fault.path, fault.line].append(fault)
    if count < len(places):
        raise SystemExit(f"--count must be at least {len(places)}, so that each package gets a fault.")
    shares = dict.fromkeys(places, 1)
    for _ in range(count - len(places)):
        shares[max(shares, key=lambda package: sizes[package] / (shares[package] + 0.5))] += 1
    chance = random.Random(seed)  # noqa: S311 - the same seed must give the same faults
    lines = [line for package, share in shares.items() for line in chance.sample([*places[package].values()], share)]
    return [chance.choice(faults) for faults in lines]
