"""``paceline audit --export`` writes an evaluation set from the records that kept their text."""

import json

from paceline.common.files.prompts import load_prompts

from tests.unit.cli.provenance.kit import ended, run, watched
from tests.unit.cli.provenance.test_audit_queries import session, write_files

CHAT = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Why?"}]


def answered(request_id, answer="Because.", *, now=1.5, index=0, finish="stop", end_token=(), **request):
    start, pairing, round_, end = session(request_id, now, text=f"prompt {request_id}")
    return [
        start | request,
        pairing,
        round_ | {"index": index, "sources": "T" * (1 + len(end_token)), "texts": [answer, *end_token]},
        end | {"finish": finish},
    ]


async def test_served_traffic_is_exported_and_scores_full_marks_on_the_same_cluster(tmp_path):
    path, report = tmp_path / "set.jsonl", tmp_path / "report.json"
    async with watched(tmp_path / "log", content="text") as env:
        served = await env.client.generate(messages=CHAT, max_tokens=8, temperature=0, seed=0)
        result = await run(f"audit --folder {tmp_path}/log --export {path}")
        assert (result.exit_code, "cut off by the token limit: 1" in result.stderr) == (0, True), result.output
        result = await run(f"eval {path} --address {env.address} --scorer exact --max-tokens 20 --json {report}")
    again = await run(f"audit --folder {tmp_path}/log --export {tmp_path}/again.jsonl")
    assert "skipped 2: sent by `paceline eval`" in again.stderr
    rows = json.loads((await run(f"usage --folder {tmp_path}/log --by purpose --json")).stdout)["rows"]
    assert [(row["purpose"], row["responses"]) for row in rows] == [("", 1), ("eval", 2)]
    (prompt,) = load_prompts(path)
    assert (prompt.system, prompt.turns, prompt.references) == ("Be brief.", ("Why?",), (served.text.strip(),))
    assert path.stat().st_mode & 0o777 == 0o600
    assert json.loads(report.read_text())["scores"]["variants"]["plain"]["score"] == 1, result.output


async def test_a_raw_prompt_is_sent_raw_and_scores_full_marks(tmp_path):
    path, report = tmp_path / "set.jsonl", tmp_path / "report.json"
    async with watched(tmp_path / "log", content="text") as env:
        await env.client.generate("abc", max_tokens=8, temperature=0, seed=0)
        await ended(
            tmp_path / "log", (await env.client.generate("de", max_tokens=8, temperature=0, seed=1)).started.request_id
        )
        await run(f"audit --folder {tmp_path}/log --export {path}")
        result = await run(f"eval {path} --address {env.address} --scorer exact --json {report}")
    assert json.loads(report.read_text())["scores"]["variants"]["plain"]["by_prompt"] == [1, 1], result.output


async def test_the_token_that_ended_an_answer_is_not_exported(tmp_path):
    await write_files(
        tmp_path / "log",
        answered("a", end_token=["<|im_end|>"])
        + answered("b", end_token=["<|im_end|>"], finish="length")
        + answered("c", "Because. END", options={"stop": ["END"]}),
    )
    await run(f"audit --folder {tmp_path}/log --export {tmp_path}/set.jsonl")
    found = [(prompt.references[0], prompt.recorded.is_complete) for prompt in load_prompts(tmp_path / "set.jsonl")]
    assert found == [("Because.", True), ("Because.<|im_end|>", False), ("Because.", False)]


async def test_unusable_requests_are_counted_by_reason(tmp_path):
    parts = [{"role": "user", "content": {"text": ["Wh", "y?"], "calls": [], "name": "Ann"}}]
    await write_files(
        tmp_path / "log",
        answered("raw", "<think>hm</think>Yes\x1b. END", options={"stop": ["END"]}, domain="faq")
        + answered("parts", messages=parts, now=2)
        + answered("a", content="ids")
        + answered("b", content="ids")
        + answered("c", content="hashes")
        + answered("d", replay_of="raw")
        + answered("e", finish="cancelled")
        + answered("f", tools="[{}]")
        + answered("g", index=4)
        + answered("h", "<think>hm")
        + answered("i", text="")
        + answered("j", messages=[*CHAT, {"role": "assistant", "content": "Be"}]),
    )
    result = await run(f"audit --folder {tmp_path}/log --export {tmp_path}/set.jsonl")
    assert (result.exit_code, "exported 2 of 12 requests" in result.stderr) == (0, True), result.output
    assert "skipped 2: the content policy is ids" in result.stderr
    assert result.stderr.count("skipped 1: ") == 8
    found = [(prompt.turns, prompt.references, prompt.label) for prompt in load_prompts(tmp_path / "set.jsonl")]
    assert found == [(("prompt raw",), ("Yes\x1b.",), "faq"), (("Why?",), ("Because.",), "set")]


async def test_filters_select_requests_and_no_file_is_replaced(tmp_path):
    await write_files(tmp_path / "log", answered("a", tenant="x") + answered("b", now=200_000, tenant="y"))
    path = tmp_path / "set.jsonl"
    command = f"audit --folder {tmp_path}/log --export {path}"
    for selection, expected in (("--tenant x", "a"), ("--since 1970-01-02", "b"), ("a", "a")):
        assert (await run(f"{command} {selection}")).exit_code == 0
        assert (await run(command)).exit_code == 2
        assert [prompt.turns for prompt in load_prompts(path)] == [(f"prompt {expected}",)]
        path.unlink()
    for arguments, exit_code in (("--tenant z", 1), ("--verify", 2)):
        assert ((await run(f"{command} {arguments}")).exit_code, path.exists()) == (exit_code, False)


async def test_a_forged_record_is_not_exported(tmp_path):
    forged, _ = await write_files(tmp_path / "log", answered("a"), answered("b"))
    forged.write_bytes(forged.read_bytes().replace(b"Because.", b"Forgery."))
    result = await run(f"audit --folder {tmp_path}/log --export {tmp_path}/set.jsonl")
    assert (result.exit_code, "skipped 1: failed verification" in result.stderr) == (1, True)
    assert [prompt.turns for prompt in load_prompts(tmp_path / "set.jsonl")] == [("prompt b",)]
