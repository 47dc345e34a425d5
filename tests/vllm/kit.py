"""Models, configurations and transformers' reference tokens for tests of the vLLM engine."""

import torch
import transformers
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig, VllmConfig
from paceline.common.types.params import Grammar, GrammarKind
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.loader.resolver import resolve
from paceline.engine.loader.tokenizer import served_files
from paceline.engine.sampling.logits_processors import make_logits_processor
from paceline.engine.sampling.sampler import Row, sample
from paceline.speculation.step_shape import StepPrices, StepProfile
from paceline.verifier.assembly import LoadedRoundEngine, build_grammar_compiler
from paceline.verifier.model_files import read_projectors

from tests.models.engine_tiny import tiny_model
from tests.unit.verifier.round_engine_kit import finished
from tests.vllm.cpu_settings import CPU_ARGS

K = 4
FAILING_GRAMMAR = Grammar(GrammarKind.REGEX, "its matcher raises")
TINY = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 1024,
    "initializer_range": 0.15,  # wide enough that attention matters and logits differ
    "bos_token_id": None,
    "eos_token_id": IM_END,
    "pad_token_id": None,
}


def save_tiny(folder, config=None, auto=transformers.AutoModelForCausalLM):
    """Save a random float32 model, by default a Llama, with a byte-level tokenizer. Returns transformers' model."""
    model = tiny_model(config or transformers.LlamaConfig(**TINY), torch.float32, auto)
    model.save_pretrained(folder)
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)
    return model


def verifier_config(model, *args, max_padded_rows=None, max_lookup_tokens=0, **settings):
    """``args`` are vLLM's, and override the defaults for the CPU."""
    vllm = VllmConfig(
        args=(*CPU_ARGS, *args),
        num_speculative_tokens=K,
        max_padded_rows=max_padded_rows,
        max_lookup_tokens=max_lookup_tokens,
    )
    return VerifierConfig(engine=TargetEngineConfig(name="vllm", model=str(model), vllm=vllm), **settings)


class FailingGrammar:
    def allowed(self, following):
        raise RuntimeError("the matcher broke")

    def num_valid_tokens(self, drafts):
        return len(drafts)

    def forced(self, following):
        return ()


def grammar_state(grammars, grammar, committed):
    return FailingGrammar() if grammar == FAILING_GRAMMAR else grammars.state(grammar, committed)


def load_here(config):
    """Like ``assembly.load``, with the engine in this process. Grammars compile at once, so steps are repeatable."""
    from paceline.vllm_adapter import loading  # the native engine's tests use this module too

    def compile_grammar(request):
        return finished(grammar_state(grammars, request.sampling.grammar, request.tokens[request.prompt_len :]))

    model = resolve(config.engine.model)
    engine = loading.start(config, model, read_projectors(config), compile_grammar=compile_grammar)
    loading.probe(engine, lambda line: None)
    engine.prices = StepPrices(StepProfile())  # every draft pays, whatever the interpreter's speed
    loaded = LoadedRoundEngine(engine, served_files(model))
    grammars = build_grammar_compiler(loaded)
    return loaded


@torch.inference_mode()
def reference_tokens(model, prompt, params, *, choice=0, eos=(IM_END,), grammar=None, prompt_len=None):
    """Decode ``params.max_tokens`` tokens with transformers and the native sampler, ignoring stop conditions."""
    vocab_size = model.config.get_text_config().vocab_size
    prompt_len = prompt_len or len(prompt)  # the rest of ``prompt`` is earlier output
    processor = make_logits_processor(
        params, prompt, prompt_len=prompt_len, vocab_size=vocab_size, eos=eos, grammar=grammar
    )
    tokens, inputs, cache = [], list(prompt), None
    for position in range(len(prompt) - prompt_len, len(prompt) - prompt_len + params.max_tokens):
        output = model(torch.tensor([inputs]), past_key_values=cache, use_cache=True)
        cache = output.past_key_values
        inputs = sample(output.logits[0, -1:], [Row(params, position, choice, processor and processor.row())]).tolist()
        tokens += inputs
        if processor is not None:
            processor.commit(inputs)
    return tokens
