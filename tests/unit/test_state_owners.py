"""Only an object's own methods assign its fields, so that its class shows every change of its state."""

import ast
from pathlib import Path

import paceline

PACKAGE = Path(paceline.__file__).parent


def foreign_assignments(source):
    targets = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute))
    assigned = (node for node in targets if isinstance(node.ctx, ast.Store))
    return [ast.unparse(node) for node in assigned if ast.unparse(node.value) != "self"]


def test_every_form_of_assignment_is_found():
    source = "self.own = 1\na.b = 1\nself.c.d += 1\nx, e.f = g.h"
    assert sorted(foreign_assignments(source)) == ["a.b", "e.f", "self.c.d"]


def test_the_routers_rounds_share_only_their_counters():
    files = (PACKAGE / "router" / "rounds").rglob("*.py")
    owners = {target.split(".")[-2] for file in files for target in foreign_assignments(file.read_text("utf-8"))}
    assert owners - {"fact"} == {"counters"}  # the loop fills in a round's fact before anything else sees it
