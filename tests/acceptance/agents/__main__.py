"""Checks that Codex, OpenCode, Qwen Code and Aider work with the configurations of docs/guides/agents.md.

`make clients` installs the agents. This program restarts itself in a network namespace that has only loopback, and
gives each agent a new home folder and none of the caller's environment variables.

By default, each agent keeps its default tools and edits a file through a scripted model behind the real services:
directly, after a queue of three times its lowered idle limit, and after calls that are unusual or mistaken. A control
shows that it does hang up in that queue if keep-alives are too rare. The bar: every check succeeds.

With --model, one agent takes three turns of a conversation against `paceline up`, and a fourth after a restart. Start
the model once beforehand: there is no network, and a first start can exceed the time limit. The bar: every turn
finishes, and from the second on, at least 95 % of the prompt that is unchanged since an earlier request is cached, in
the turn's first request and in the whole turn. Whether the model solves its tasks is only reported; the functions that
it writes are run to find out.

The exit status shows the result even without --check, and --quick changes nothing.
"""

import argparse
import asyncio
import sys
from pathlib import Path

from bench.lib.arguments import base_parser, parse
from bench.lib.report import header, reporting
from tests.acceptance.agents.isolation import enter_namespace
from tests.acceptance.agents.programs import AGENTS, OPENCODE, Agent
from tests.acceptance.agents.real_model import FIRST_TURN_FACTOR, Options, converse
from tests.acceptance.agents.scripted import IDLE_LIMIT_S, run_checks
from tests.acceptance.clients.results import print_table

NAME = "agents"


def parser() -> argparse.ArgumentParser:
    options = base_parser(__doc__)
    options.add_argument("--only", action="append", choices=AGENTS, help="run only this agent; may be repeated")
    options.add_argument("--save-requests", type=Path, metavar="FOLDER", help="save every request and response")
    real = options.add_argument_group("a real model")
    real.add_argument("--model", help=f"target model; the agent is {OPENCODE.name} unless --only names another")
    real.add_argument(
        "--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="passed to paceline up; may be repeated"
    )
    real.add_argument("--reasoning-effort", default="none", help="added to every request (default: %(default)s)")
    real.add_argument(
        "--turn-deadline",
        type=float,
        default=150,
        metavar="SECONDS",
        help=f"time limit per turn, and {FIRST_TURN_FACTOR} times this for the first (default: %(default)s)",
    )
    return options


def chosen_agents(options: argparse.ArgumentParser, arguments: argparse.Namespace) -> list[Agent]:
    """Return the agents to run. Exits with a usage error if they cannot be run."""
    agents = [AGENTS[name] for name in arguments.only or ([OPENCODE.name] if arguments.model else AGENTS)]
    if arguments.model and (len(agents) > 1 or not agents[0].resume_arguments):
        supported = " or ".join(name for name, agent in AGENTS.items() if agent.resume_arguments)
        options.error(f"--only: with --model, expected {supported}, got {' and '.join(arguments.only)}")
    if missing := [agent.name for agent in agents if not agent.program.exists()]:
        options.error(f"not installed: {', '.join(missing)}; run `make agents`")
    return agents


async def measure(agents: list[Agent], arguments: argparse.Namespace) -> bool:
    if arguments.model:
        options = Options(
            model=arguments.model,
            settings=arguments.set,
            reasoning_effort=arguments.reasoning_effort,
            turn_deadline_s=arguments.turn_deadline,
            requests_folder=arguments.save_requests,
        )
        return await converse(agents[0], options)
    results = [result for agent in agents for result in await run_checks(agent, arguments.save_requests)]
    print_table(f"scripted reasoning model; idle limits of {IDLE_LIMIT_S} s in the queue", results)
    return not any(result.error for result in results)


def main() -> int:
    options = parser()
    arguments = parse(options, NAME, sys.argv[1:])
    agents = chosen_agents(options, arguments)
    enter_namespace()
    with reporting(f"{NAME}_real_model" if arguments.model else NAME, arguments):
        print(header(NAME, sys.argv[1:]), flush=True)
        met = asyncio.run(measure(agents, arguments))
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
