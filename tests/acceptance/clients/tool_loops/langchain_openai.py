"""LangChain, over chat completions and the Responses API. It exposes reasoning from neither."""

import functools
import operator
import os

import tides
from langchain_core.messages import HumanMessage, SystemMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI

TOOLS = {name: tool(function) for name, function in tides.FUNCTIONS.items()}


def _loop(ask):
    for use_responses_api in (False, True):
        llm = ChatOpenAI(model=os.environ["MODEL"], use_responses_api=use_responses_api).bind_tools([*TOOLS.values()])
        messages, calls = [SystemMessage("Be brief."), HumanMessage(tides.QUESTION, name="sailor")], []
        for _ in range(3):
            message = ask(llm, messages)
            calls += [(call["name"], call["args"]) for call in message.tool_calls]
            messages += [message, *(TOOLS[call["name"]].invoke(call) for call in message.tool_calls)]
        tides.check(calls, message.text)


def tool_loop():
    _loop(lambda llm, messages: llm.invoke(messages))


def tool_loop_streamed():
    _loop(lambda llm, messages: functools.reduce(operator.add, llm.stream(messages)))
